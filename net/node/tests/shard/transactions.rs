//! Transactions on a real shard: how their locks meet plain writes, restarts, splits, feeds and a full disk.
//!
//! The protocol itself is model-checked in `core`, and simulated with whole clusters.

use forebay_core::changes::feed::{Base, Records};
use forebay_core::changes::{BaseConfig, Config, LAG_THROTTLE, Limits, Record};
use forebay_core::expression::Condition;
use forebay_core::ids::GroupId;
use forebay_core::item::Item;
use forebay_core::key::KeyBuf;
use forebay_core::message::transact::{
    Action, Address, Failure, Get, Reason, Step, TransactReply, TransactRequest, Verb,
};
use forebay_core::message::{
    BatchOperation, ChangeReply, ChangeRequest, DeleteTableRequest, DescribeTableRequest,
    ErrorCode, FeedCommand, FeedRequest, PartitionRequest, PutRequest, Survey, SurveyScope,
};
use forebay_core::retry::LeaderTerm;
use forebay_core::routing::Separator;
use forebay_core::table::{Stream, StreamView, TableDescription, to_json};
use forebay_core::time::Nanos;
use forebay_core::transaction::{
    CONFLICT, Coordinator, HOME_TABLE, Located, Next, Outcome, RECEIPT_MICROS, ReadOutcome, Reader,
    Request, Response,
};

use super::full_disks::fill;
use super::metering::{capacity, provisioned};
use super::requests::*;
use super::retries::stamped_add;
use super::shell::{Client, Reply, Sim, SimConfig};
use super::slices::{begin_evaluating, large, long_condition};

const TIMEOUT_MICROS: u64 = 1_000_000;

/// A table, and two accounts with 100 each. `low` is in the lower half of the key order, `high` in the upper.
struct Bank {
    sim: Sim,
    client: Client,
    table: TableDescription,
    low: String,
    high: String,
}

/// A transaction that is under way, and its next requests.
type Open = (Coordinator, Next<Outcome>);

impl Bank {
    fn new(partitions: u32) -> Bank {
        Bank::on(SimConfig::SMALL, partitions)
    }

    fn on(config: SimConfig, partitions: u32) -> Bank {
        let mut sim = Sim::new(config, 44);
        let (table, client) = (sim.create_table("bank", None, partitions), sim.connect(0));
        let mut bank = Bank { sim, client, table, low: String::new(), high: String::new() };
        let in_half = |is_upper| {
            let mut names = (0..).map(|number| format!("account-{number}"));
            names.find(|name| (bank.address(name).key[0] >= 0x80) == is_upper).unwrap()
        };
        (bank.low, bank.high) = (in_half(false), in_half(true));
        for name in [bank.low.clone(), bank.high.clone()] {
            assert_eq!(bank.put(&item(&name, 100)), Reply::Written(None));
        }
        bank
    }

    fn restart(&mut self) {
        let now = self.sim.now;
        self.sim = self.sim.after_power_cut();
        self.sim.now = self.sim.now.max(now);
        self.client = self.sim.connect(0);
    }

    fn address(&self, name: &str) -> Address {
        let mut key = KeyBuf::new();
        key.set(&self.table.hash_seed, name.as_bytes(), &[]).unwrap();
        Address { table: self.table.id.0, key: key.as_bytes().to_vec() }
    }

    fn put(&mut self, item: &Item) -> Reply {
        self.sim.call(self.client, &put(self.table.id.0, &bytes(item)))
    }

    fn assert_balances(&mut self, low: i64, high: i64) {
        for (name, balance) in [(self.low.clone(), low), (self.high.clone(), high)] {
            let found = self.sim.call(self.client, &get(self.table.id.0, &key(&name))).item();
            assert_eq!(found, Some(item(&name, balance)));
        }
    }

    /// It guesses that all keys are in one partition.
    fn located<T>(&self, name: &str, operation: T) -> Located<T> {
        Located { address: self.address(name), partition: 0, operation }
    }

    fn action(&self, name: &str, verb: Verb, condition: Option<Condition>) -> Located<Action> {
        self.located(name, Action { item: key(name), verb, condition, return_old_on_failure: true })
    }

    fn begin(&mut self, actions: Vec<Located<Action>>, token: &str) -> Open {
        let now_micros = 1_700_000_000_000_000 + self.sim.now.0 / Nanos::PER_MICRO;
        let (token, random, timeout_micros) = (Some(token), self.sim.random.bits(), TIMEOUT_MICROS);
        let request =
            Request { actions, token, home_table: None, now_micros, random, timeout_micros };
        Coordinator::new(request).unwrap()
    }

    /// Begins to move 10 from `high`, its home, to `low`, which it prepares even in the same partition.
    fn transfer(&mut self, token: &str) -> Open {
        let debit = self.action(&self.high, Verb::Update(add(-10)), Some(present()));
        let credit = self.action(&self.low, Verb::Update(add(10)), None);
        self.begin(vec![debit, Located { partition: 1, ..credit }], token)
    }

    fn send(&mut self, requests: &[TransactRequest]) -> Vec<Response> {
        let respond = |request| match self.sim.call(self.client, request) {
            Reply::Transact(reply) => Ok(*reply),
            Reply::Error(refused) => Err(Failure::new(refused.code, refused.message)),
            other => panic!("{request:?} gets {other:?}"),
        };
        requests.iter().map(respond).collect()
    }

    fn round(&mut self, (coordinator, next): &mut Open, elapsed_micros: u64) {
        let Next::Round { requests, .. } = next else { panic!("it has ended: {next:?}") };
        *next = coordinator.advance(self.send(requests), elapsed_micros);
    }

    fn finish(&mut self, mut open: Open) -> Outcome {
        for round in 0.. {
            if let Next::Done { outcome, afterwards } = open.1 {
                self.send(&afterwards);
                return outcome;
            }
            self.round(&mut open, round * TIMEOUT_MICROS / 20);
        }
        unreachable!()
    }

    fn commit(&mut self, open: Open, is_replay: bool) {
        let outcome = self.finish(open);
        let is_expected =
            matches!(outcome, Outcome::Committed { is_replay: it, .. } if it == is_replay);
        assert!(is_expected, "{outcome:?}");
    }

    /// A transfer after so many rounds: 1 has locked `low`, and 2 has committed at the home.
    fn stopped_transfer(&mut self, token: &str, rounds: usize) -> Open {
        let mut open = self.transfer(token);
        (0..rounds).for_each(|_| self.round(&mut open, 0));
        open
    }

    /// Does the work of a node's recovery, after a pause. Returns how many attempts were overdue.
    fn recover(&mut self, pause_micros: u64) -> usize {
        self.sim.now = self.sim.now + pause_micros * Nanos::PER_MICRO;
        let step = Step::Overdue { receipt_micros: RECEIPT_MICROS };
        let request = Address { table: 0, key: Vec::new() }.request(step);
        self.sim.steps(500);
        let Some(Ok(TransactReply::Overdue { attempts, .. })) = self.send(&[request]).pop() else {
            panic!("the shard lists nothing");
        };
        for (identity, holder) in &attempts {
            self.finish(Coordinator::recover(identity.clone(), holder.clone(), TIMEOUT_MICROS));
        }
        attempts.len()
    }

    /// Orders a split between the two accounts.
    fn order_split(&mut self) {
        let (group, cut) = (self.table.partitions[0].group, Separator::before_hash(1 << 63));
        while self.sim.hosts[0].shard.split(group, cut.clone(), self.sim.now).is_err() {
            self.sim.step();
        }
        self.sim.steps(200);
    }

    fn ask_queue(&mut self, request: PartitionRequest) -> ChangeReply {
        let request = ChangeRequest::Partition(self.table.partitions[0].group.0, request);
        match self.sim.call(self.client, &request) {
            Reply::Change(reply) => *reply,
            other => panic!("{request:?} gets {other:?}"),
        }
    }

    /// Gives the first partition a stream that nobody delivers, and makes the balance its TTL.
    fn configure_queue(&mut self, limits: Limits) {
        let config = Config::Base(Box::new(BaseConfig {
            revision: 1,
            schema: self.table.schema.clone(),
            hash_seed: self.table.hash_seed,
            indexes: Vec::new(),
            ttl_attribute: Some("value".to_owned()),
            stream: Some(Stream { created: 1, view: StreamView::NewAndOldImages, disabled: None }),
            stream_table: Some(9),
            regions: None,
            limits,
        }));
        self.ask_queue(PartitionRequest::Configure(to_json(&config)));
    }

    /// Begins puts of ten items in the first partition, and returns the items too.
    fn begin_puts(&mut self, value_bytes: usize) -> (Open, Vec<(String, Item)>) {
        let names = (0..).map(|number| format!("large-{number}"));
        let names = names.filter(|name| self.address(name).key[0] < 0x80).take(10);
        let items =
            Vec::from_iter(names.map(|name| (name.clone(), item(&name, "x".repeat(value_bytes)))));
        let mut actions = vec![self.action(&self.high, Verb::Check, Some(present()))];
        for (name, item) in &items {
            let mut put = Located { partition: 1, ..self.action(name, Verb::Put, None) };
            put.operation.item = bytes(item);
            actions.push(put);
        }
        (self.begin(actions, "large"), items)
    }

    fn assert_has(&mut self, items: Vec<(String, Item)>) {
        for (name, item) in items {
            let found = self.sim.call(self.client, &get(self.table.id.0, &key(&name))).item();
            assert!(found == Some(item), "{name}");
        }
    }

    fn partition_count(&self) -> usize {
        let groups = self.sim.hosts[0].shard.store().groups.list();
        groups.filter(|(_, group)| group.id != GroupId::SYSTEM).count()
    }
}

#[test]
fn a_retried_write_is_recognised_while_its_item_is_locked_and_its_table_is_throttled() {
    let mut bank = Bank::new(1);
    let (shard, partition) = (&bank.sim.hosts[0].shard, &bank.table.partitions[0]);
    let group = shard.store().groups.ordinal(partition.group).unwrap();
    let (_, ballot, _) = shard.replication().unwrap().lead(group).unwrap();
    let term = LeaderTerm { epoch: partition.epoch, ballot };
    let attempt = |bank: &mut Bank, number, term| {
        let frame = stamped_add(bank.table.id.0, &bank.low, (1 << 40, number), term);
        bank.sim.send_bytes(bank.client, &frame);
        assert_eq!(bank.sim.wait(bank.client, 1 << 40), Reply::Written(Some(item(&bank.low, 101))));
    };
    attempt(&mut bank, 1, term);
    bank.stopped_transfer("locks", 1);
    capacity(&mut bank.sim, bank.client, "bank", Some(provisioned(1, 1)));
    let large = item("other", "x".repeat(20_000));
    assert!((0..100).any(|_| bank.put(&large).code() == Some(ErrorCode::Overloaded)));
    attempt(&mut bank, 2, LeaderTerm::NONE);
}

#[test]
fn a_transaction_is_whole_or_absent_and_happens_once() {
    for partitions in [1, 2] {
        let mut bank = Bank::new(partitions);
        let debit = bank.action(&bank.high, Verb::Update(add(-1)), None);
        let check = bank.action(&bank.low, Verb::Check, Some(absent()));
        let open = bank.begin(vec![debit.clone(), check], "fails");
        let old = Reason::ConditionFailed(Some(bytes(&item(&bank.low, 100))));
        assert_eq!(bank.finish(open), Outcome::Cancelled(vec![None, Some(old)]));
        for is_replay in [false, true] {
            let open = bank.transfer("rent");
            bank.commit(open, is_replay);
            bank.restart();
            bank.assert_balances(110, 90);
        }
        let open = bank.begin(vec![debit], "rent");
        assert_eq!(bank.finish(open), Outcome::Mismatch);
        assert_eq!(bank.recover(2_000_000), 0, "nothing is left");

        // The sweep deletes the receipt, and the token is free again.
        bank.recover(RECEIPT_MICROS);
        let open = bank.transfer("rent");
        bank.commit(open, false);
        bank.assert_balances(120, 80);
    }
}

#[test]
fn plain_writes_wait_for_a_lock_and_plain_reads_do_not() {
    let mut bank = Bank::new(2);
    let (open, table) = (bank.stopped_transfer("rent", 1), bank.table.id.0);
    bank.restart();
    bank.assert_balances(100, 100);

    let blind = bytes(&item(&bank.low, 0));
    let failing = PutRequest { condition: Some(absent()), ..put(table, &blind) };
    for request in [put(table, &blind), failing] {
        let Reply::Error(refused) = bank.sim.call(bank.client, &request) else {
            panic!("it wrote")
        };
        assert_eq!((refused.code, &*refused.message), (ErrorCode::Overloaded, CONFLICT));
    }
    let other = bytes(&item("other", 0));
    let operations = [&blind, &other].map(|bytes| BatchOperation { delete: false, bytes });
    let outcomes = Reply::Outcomes(vec![ErrorCode::Overloaded as u16, 0]);
    assert_eq!(bank.sim.call(bank.client, &batch(table, operations.into())), outcomes);
    for (token, outcome) in [
        ("rent", Outcome::InProgress),
        ("food", Outcome::Cancelled(vec![None, Some(Reason::Conflict)])),
    ] {
        let open = bank.transfer(token);
        assert_eq!(bank.finish(open), outcome);
    }

    let waiting = bank.sim.ask(bank.client, &update(table, &key(&bank.low), add(1)));
    bank.commit(open, false);
    assert_eq!(bank.sim.wait(bank.client, waiting), Reply::Written(None));
    bank.assert_balances(111, 90);
}

#[test]
fn recovery_ends_what_a_coordinator_has_left() {
    for (rounds, moved) in [(1, 0), (2, 10)] {
        let mut bank = Bank::new(2);
        let paused = bank.stopped_transfer("rent", rounds);
        assert_eq!(bank.recover(0), 0, "it is too early");
        bank.restart();
        assert_eq!(bank.recover(2_000_000), rounds);
        assert_eq!(bank.recover(2_000_000), 0);
        bank.assert_balances(100 + moved, 100 - moved);
        // The coordinator wakes up. If its attempt was aborted, it makes another.
        bank.commit(paused, false);
        bank.assert_balances(110, 90);
    }
}

#[test]
fn a_recovered_partition_holds_puts_commits_and_splits_until_it_is_configured() {
    let mut bank = Bank::new(2);
    let (group, now) = (bank.table.partitions[0].group, bank.sim.now);
    bank.stopped_transfer("rent", 2);
    bank.sim = bank.sim.after_recover(Some(group));
    (bank.sim.now, bank.client) = (now.max(bank.sim.now), bank.sim.connect(0));
    let (_, other) = bank.begin_puts(1).1.remove(0);
    for _ in 0..2 {
        bank.recover(100_000_000);
        bank.assert_balances(100, 90);
        assert!(matches!(bank.put(&other), Reply::Error(it) if it.message.contains("recovered")));
    }
    let cut = Separator::before_hash(1 << 62);
    assert!(bank.sim.hosts[0].shard.split(group, cut, bank.sim.now).is_err());
    bank.configure_queue(Limits::default());
    bank.recover(2_000_000);
    bank.assert_balances(110, 90);

    // No configuration follows a recovery that has lost the table's definition.
    bank.sim = bank.sim.after_recover(None);
    bank.client = bank.sim.connect(0);
    assert_eq!(bank.put(&other), Reply::Written(None));
}

#[test]
fn a_split_waits_for_locks_and_its_child_finds_the_receipts() {
    let mut bank = Bank::new(1);
    let open = bank.stopped_transfer("rent", 1);
    bank.order_split();
    assert_eq!(bank.partition_count(), 1);
    bank.commit(open, false);
    bank.sim.steps(500);
    assert_eq!(bank.partition_count(), 2);
    bank.restart();
    for (token, is_replay) in [("rent", true), ("food", false), ("food", true)] {
        let open = bank.transfer(token);
        bank.commit(open, is_replay);
    }
    bank.assert_balances(120, 80);
}

#[test]
fn a_read_repeats_if_an_item_was_written_between_its_rounds() {
    let mut bank = Bank::new(2);
    let get = |(name, partition): (&str, u64)| Located {
        partition,
        ..bank.located(name, Get { key: key(name), projection: None })
    };
    let (mut reader, mut next) =
        Reader::new([(&*bank.low, 0), (&*bank.high, 1)].map(get).into()).unwrap();
    let mut rounds = 0;
    while let Next::Round { requests, .. } = &next {
        let mut responses = bank.send(&requests[..1]);
        if rounds == 0 {
            let open = bank.transfer("rent");
            bank.commit(open, false);
        }
        responses.extend(bank.send(&requests[1..]));
        (next, rounds) = (reader.advance(responses), rounds + 1);
    }
    let Next::Done { outcome: ReadOutcome::Items(items), .. } = next else { panic!("{next:?}") };
    let expected = [item(&bank.low, 110), item(&bank.high, 90)].map(|it| Some(bytes(&it)));
    assert_eq!((Vec::from_iter(items.into_iter().map(|it| it.1)), rounds), (expected.into(), 4));
}

#[test]
fn feeds_give_both_writes_one_time_and_stay_open_until_they_have_them() {
    let mut bank = Bank::new(2);
    let groups = [0, 1].map(|at| bank.table.partitions[at].group.0);
    let command = |bank: &mut Bank, command| {
        for group in groups {
            bank.sim.call(bank.client, &FeedRequest::Command { group, incarnation: 7, command });
        }
    };
    command(&mut bank, FeedCommand::Begin { budget_bytes: 1 << 20 });
    let open = bank.stopped_transfer("rent", 2);
    command(&mut bank, FeedCommand::Tick);
    let has_locks = |bank: &mut Bank| {
        let request = FeedRequest::Survey { scope: SurveyScope::Standings, from: 0 };
        let Reply::Feed(reply) = bank.sim.call(bank.client, &request) else { panic!("no survey") };
        let survey: Survey = serde_json::from_slice(&reply.records).unwrap();
        survey.standings.iter().any(|it| it.has_locks)
    };
    assert!(has_locks(&mut bank));
    bank.commit(open, false);
    assert!(!has_locks(&mut bank));
    command(&mut bank, FeedCommand::Tick);

    let commit_times = groups.map(|group| {
        let read = FeedRequest::Read { group, position: 1, bytes_max: 1 << 20 };
        let Reply::Feed(reply) = bank.sim.call(bank.client, &read) else { panic!("no records") };
        let records: Vec<_> = Records(&reply.records).map(Option::unwrap).collect();
        let at = records.iter().position(|record| record.changes_items()).unwrap();
        let (commit_micros, last) = (records[at].effective_micros(), records.last().unwrap());
        assert!(records[..=at].iter().all(|record| record.closed_micros() < commit_micros));
        assert_eq!(last.closed_micros(), last.time_micros());
        commit_micros
    });
    assert_eq!(commit_times[0], commit_times[1]);
}

#[test]
fn a_base_is_later_than_the_commits_that_its_feed_has_missed() {
    let mut bank = Bank::new(2);
    let (_, Next::Round { mut requests, .. }) = bank.stopped_transfer("rent", 2) else { panic!() };
    let Step::Commit { commit_micros, .. } = &mut requests[0].step else { panic!("{requests:?}") };
    // The home's clock is ahead.
    *commit_micros += 1_500_000;
    let commit_micros = *commit_micros;
    assert_eq!(bank.send(&requests), [Ok(TransactReply::Done)]);
    bank.restart();

    let group = bank.table.partitions[0].group.0;
    let mut command = |command| match bank
        .sim
        .call(bank.client, &FeedRequest::Command { group, incarnation: 7, command })
    {
        Reply::Feed(mut reply) => reply.partitions.remove(0).feed.unwrap(),
        other => panic!("{command:?} gets {other:?}"),
    };
    command(FeedCommand::Begin { budget_bytes: 1 << 20 });
    let copied =
        (0..20).map(|_| command(FeedCommand::Copy)).find(|it| it.state.base == Base::Complete);
    assert!(copied.expect("the base completes").head.time_micros > commit_micros);
}

#[test]
fn expiry_skips_a_locked_item() {
    let mut bank = Bank::new(2);
    bank.configure_queue(Limits::default());
    assert_eq!(bank.put(&item(&bank.low, 1_600_000_000)), Reply::Written(None));
    let open = bank.stopped_transfer("rent", 1);
    let sweep = || PartitionRequest::Sweep { after: Vec::new(), now_micros: u64::MAX };
    assert_eq!(bank.ask_queue(sweep()).count, 0);
    bank.commit(open, false);
    bank.assert_balances(1_600_000_010, 90);
    assert_eq!(bank.ask_queue(sweep()).count, 1);
}

#[test]
fn an_expensive_transaction_yields_and_only_writes_of_its_large_items_wait() {
    for changed in ["first", "second", "small"] {
        let mut bank = Bank::on(SimConfig::LARGE, 1);
        bank.put(&large("first", 0));
        bank.put(&large("second", 0));
        // Its writes fit one slice, so the Decide leaves no locks.
        let actions = [
            bank.action("first", Verb::Update(add(1)), None),
            bank.action("second", Verb::Check, long_condition(0)),
            bank.action("small", Verb::Update(add(1)), None),
        ];
        let mut open = bank.begin(actions.into(), "long");
        let decide = loop {
            match &open.1 {
                Next::Round { requests, .. } if matches!(requests[0].step, Step::Decide(_)) => {
                    break bank.sim.ask(bank.client, &requests[0]);
                }
                _ => bank.round(&mut open, 0),
            }
        };
        begin_evaluating(&mut bank.sim);
        assert_eq!(bank.put(&item(changed, 7)), Reply::Written(None));
        let Reply::Transact(reply) = bank.sim.wait(bank.client, decide) else { panic!("no reply") };
        let mut read = |name| bank.sim.call(bank.client, &get(bank.table.id.0, &key(name))).item();
        assert!(matches!(*reply, TransactReply::Committed(_)), "{reply:?}");
        if changed == "small" {
            assert!(read("first") == Some(large("first", 1)));
            assert_eq!(read("small"), Some(item("small", 8)));
        } else {
            assert_eq!(read(changed), Some(item(changed, 7)));
        }
    }
}

#[test]
fn a_lagging_stream_throttles_writes_and_prepares_but_no_commit() {
    let mut bank = Bank::new(2);
    bank.configure_queue(Limits { backlog_bytes: 4_000, ..Limits::default() });
    let open = bank.stopped_transfer("rent", 2);
    let refused =
        (0..1_000).find_map(|number| match bank.put(&item(&format!("filler-{number}"), 0)) {
            Reply::Error(refused) => Some(refused.message),
            _ => None,
        });
    assert_eq!(refused.as_deref(), Some(LAG_THROTTLE));
    bank.commit(open, false);
    bank.assert_balances(110, 90);
    let open = bank.transfer("food");
    assert!(matches!(bank.finish(open), Outcome::Failed(it) if it.message == LAG_THROTTLE));

    let records = bank.ask_queue(PartitionRequest::Read { delivered: None }).records;
    let writes = records.iter().filter_map(|bytes| Record::trusted(bytes).write());
    let key = bank.address(&bank.low).key;
    assert_eq!(writes.filter(|write| write.key == key).count(), 1);
}

#[test]
fn on_a_full_disk_locks_are_released_and_a_prepared_transaction_commits() {
    for (rounds, moved) in [(1, 0), (2, 10)] {
        let mut bank = Bank::new(2);
        bank.stopped_transfer("rent", rounds);
        fill(&mut bank.sim, bank.client, bank.table.id.0, 200);
        assert_eq!(bank.recover(2_000_000), rounds);
        assert_eq!(bank.recover(2_000_000), 0);
        bank.assert_balances(100 + moved, 100 - moved);
    }
}

#[test]
fn a_prepare_reserves_the_records_of_its_commit_also_across_a_restart() {
    for restarts in [false, true] {
        let mut bank = Bank::on(SimConfig::LARGE, 2);
        bank.configure_queue(Limits::default());
        let (group, command) =
            (bank.table.partitions[0].group.0, FeedCommand::Begin { budget_bytes: 1 << 30 });
        bank.sim.call(bank.client, &FeedRequest::Command { group, incarnation: 7, command });
        let other = bank.sim.create_table("other", None, 1).id.0;
        let (mut open, items) = bank.begin_puts(400_000);
        (0..2).for_each(|_| bank.round(&mut open, 0));
        bank.sim.steps(30_000);
        if restarts {
            bank.restart();
            bank.sim.steps(1_000);
        }
        fill(&mut bank.sim, bank.client, other, 20_000);
        bank.commit(open, false);
        bank.assert_has(items);
    }
}

#[test]
fn a_transaction_commits_although_the_cache_cannot_hold_its_items_together() {
    let mut bank = Bank::new(1);
    let names = Vec::from_iter((0..100).map(|number| format!("large-{number}")));
    for name in &names {
        assert_eq!(bank.put(&item(name, "x".repeat(40_000))), Reply::Written(None));
    }
    bank.sim.steps(3_000);
    let checks = names.iter().map(|name| bank.action(name, Verb::Check, Some(present()))).collect();
    let open = bank.begin(checks, "cold");
    bank.commit(open, false);
}

#[test]
fn a_transaction_of_four_megabytes_is_logged_over_several_turns() {
    let mut bank = Bank::on(SimConfig::LARGE, 2);
    let ((mut coordinator, mut next), items) = bank.begin_puts(400_000);
    let staged = |bank: &Bank| bank.sim.hosts[0].shard.store().stats().overlay_active_bytes;
    while let Next::Round { requests, .. } = &next {
        let asked = bank.sim.ask(bank.client, &requests[0]);
        while !bank.sim.peer(bank.client).replies.contains_key(&asked) {
            let before = staged(&bank);
            bank.sim.step();
            assert!(staged(&bank) < before + 3_000_000, "{before} to {}", staged(&bank));
        }
        let Reply::Transact(reply) = bank.sim.wait(bank.client, asked) else { panic!("no reply") };
        next = coordinator.advance(vec![Ok(*reply)], 0);
    }
    bank.commit((coordinator, next), false);
    bank.assert_has(items);
}

#[test]
fn a_prepare_that_locks_over_several_turns_loses_no_key_to_a_later_one() {
    let mut bank = Bank::on(SimConfig::LARGE, 2);
    let ((_, next), items) = bank.begin_puts(400_000);
    let Next::Round { requests, .. } = next else { panic!("it has ended") };
    let staged = |bank: &Bank| bank.sim.hosts[0].shard.store().stats().overlay_active_bytes;
    let (before, asked) = (staged(&bank), bank.sim.ask(bank.client, &requests[0]));
    while staged(&bank) < before + 400_000 {
        assert!(!bank.sim.peer(bank.client).replies.contains_key(&asked));
        bank.sim.step();
    }
    let home = bank.action(&bank.high, Verb::Check, Some(present()));
    let last = bank.action(&items[9].0, Verb::Update(add(1)), None);
    let mut later = bank.begin(vec![home, Located { partition: 1, ..last }], "later");
    bank.round(&mut later, 0);
    let Reply::Transact(reply) = bank.sim.wait(bank.client, asked) else { panic!("no reply") };
    assert!(matches!(*reply, TransactReply::Prepared { .. }), "{reply:?}");
}

#[test]
fn a_prepare_is_answered_only_when_its_locks_are_chosen() {
    let mut bank = Bank::new(2);
    let (_, Next::Round { requests, .. }) = bank.transfer("token") else { panic!("it prepares") };
    assert!(matches!(requests[0].step, Step::Prepare(..)));
    bank.sim.hosts[0].hold_log = true;
    let prepare = bank.sim.ask(bank.client, &requests[0]);
    bank.sim.steps(100);
    assert_eq!(bank.sim.reply(bank.client, prepare), None);
    bank.sim.hosts[0].hold_log = false;
    assert!(matches!(bank.sim.wait(bank.client, prepare), Reply::Transact(_)));
}

// These bugs are in the shard's code, which the model in `core` only imitates.
#[test]
fn a_deleted_table_of_homes_decides_nothing_more_and_outlasts_its_unfinished_commits() {
    let mut bank = Bank::new(1);
    let home_table = Some(bank.sim.create_table(HOME_TABLE, None, 1).id.0);
    let other = bank.sim.create_table("other", None, 1).id.0;
    let credit = |bank: &mut Bank, name: &str| {
        let mut check = bank.action(name, Verb::Delete, None);
        check.address.table = other;
        let request = Request {
            actions: vec![bank.action(name, Verb::Update(add(10)), None), check],
            token: Some(name),
            home_table,
            now_micros: 1_700_000_000_000_000 + bank.sim.now.0 / Nanos::PER_MICRO,
            random: bank.sim.random.bits(),
            timeout_micros: TIMEOUT_MICROS,
        };
        Coordinator::new(request).unwrap()
    };
    let describe_after = |bank: &mut Bank, minutes| {
        for _ in 0..minutes {
            bank.sim.now = bank.sim.now + 60 * Nanos::PER_SECOND;
            bank.sim.steps(200);
        }
        bank.client = bank.sim.connect(0);
        bank.sim.call(bank.client, &DescribeTableRequest { name: HOME_TABLE }).code()
    };
    let (low, high) = (bank.low.clone(), bank.high.clone());
    let mut decided = credit(&mut bank, &low);
    (0..2).for_each(|_| bank.round(&mut decided, 0));
    let refused = bank.sim.call(bank.client, &DeleteTableRequest { name: HOME_TABLE });
    assert_eq!(refused.code(), Some(ErrorCode::InvalidRequest));
    let command = &forebay_net::admin::AdminCommand::ReplaceTransactions.to_json();
    for _ in 0..2 {
        assert_eq!(
            bank.sim.call(bank.client, &forebay_core::message::AdminRequest { command }).code(),
            None
        );
    }
    assert_eq!(describe_after(&mut bank, 20), Some(ErrorCode::TableNotActive));

    bank.restart();
    let late = credit(&mut bank, &high);
    assert!(matches!(bank.finish(late), Outcome::Failed(it) if it.message.contains("replaced")));
    let retry = credit(&mut bank, &low);
    bank.commit(retry, true);
    bank.assert_balances(110, 100);
    assert_eq!(describe_after(&mut bank, 15), None);
}

forebay_core::catches! {
    PrepareWithoutSpace => a_prepare_reserves_the_records_of_its_commit_also_across_a_restart,
    PrepareUnchosen => a_prepare_is_answered_only_when_its_locks_are_chosen,
    WriteThroughLock => plain_writes_wait_for_a_lock_and_plain_reads_do_not,
    SplitWithLocks => a_split_waits_for_locks_and_its_child_finds_the_receipts,
    DropUndrainedHome => a_deleted_table_of_homes_decides_nothing_more_and_outlasts_its_unfinished_commits,
}
