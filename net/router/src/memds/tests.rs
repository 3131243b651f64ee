//! What is known after what shards have told, without connections.

use forebay_core::ids::{Ballot, GroupId, Slot, TableId};
use forebay_core::liveness::Peer;
use forebay_core::message::{
    AnswerState, ArchivedLookupReply, ArchivedLookupRequest, ArchivedRoutesReply, LookupRequest,
    Question, RouteAnswer, RouteChange, RoutesReply, entry_digest,
};
use forebay_core::paxos::{Az, Configuration, ConfigurationAt, MemberId};
use forebay_core::routing::{KeyRange, PartitionRecord, SEPARATOR_BYTES_MAX, Separator};
use forebay_core::table::{KeySchema, KeyType, TableRecord, TableStatus};
use rkyv::rancor::Failure;

use super::directory::Directory;
use super::list::Differs;

const ONE: Peer = Peer(0);
const TWO: Peer = Peer(256);
const TABLE: u64 = 9;

fn partition(table: u64, group: u64, hashes: (u64, u64), ballot: u64) -> (u64, Vec<u8>) {
    let members = [(MemberId(1), ONE, Az(1)), (MemberId(2), TWO, Az(2))];
    let configuration = Configuration::bootstrap(&members, 2).unwrap();
    let record = PartitionRecord {
        table: TableId(table),
        range: KeyRange::of_hashes(hashes.0, hashes.1),
        epoch: 1,
        group: GroupId(group),
        ballot: Ballot(ballot),
        members: ConfigurationAt { slot: Slot(0), configuration },
        addresses: Vec::new(),
    };
    (group, record.to_bare_bytes())
}

fn table(id: u64) -> (u64, Vec<u8>) {
    let record = TableRecord {
        id: TableId(id),
        name: format!("table-{id}"),
        schema: KeySchema::partition_only("id", KeyType::S),
        hash_seed: [7; 16],
        status: TableStatus::Active,
        created_unix_millis: 1,
        founded: false,
        capacity: None,
    };
    (id, record.to_item().to_bytes().unwrap())
}

/// A shard's list, told whole each time it changes: it begins anew with each name.
fn tell(
    directory: &mut Directory,
    by: Peer,
    tables: bool,
    name: u64,
    entries: &[(u64, Vec<u8>)],
) -> Result<(), Differs> {
    let digest = entries.iter().map(|(id, record)| entry_digest(*id, record));
    let reply = RoutesReply {
        list: name,
        after: 0,
        upto: entries.len() as u64,
        count: entries.len() as u64,
        digest: digest.fold(0, u64::wrapping_add),
        nodes: 1,
        cluster: [1; 16],
        peer: by.0,
        is_all: true,
        changes: entries.iter().map(|(id, record)| RouteChange { id: *id, record }).collect(),
        shards: Vec::new(),
    };
    hear(directory, by, tables, &reply)
}

fn hear(
    directory: &mut Directory,
    by: Peer,
    tables: bool,
    reply: &RoutesReply<'_>,
) -> Result<(), Differs> {
    let bytes = rkyv::to_bytes::<Failure>(reply).unwrap();
    let reply = rkyv::access::<ArchivedRoutesReply<'_>, Failure>(&bytes).unwrap();
    match tables {
        true => directory.update_tables(by, reply),
        false => directory.update_partitions(by, reply),
    }
}

/// State, leader and partition's group.
fn ask(
    directory: &mut Directory,
    table: u64,
    hash: u64,
) -> (AnswerState, Option<Peer>, Option<u64>) {
    let mut key = hash.to_be_bytes().to_vec();
    key.push(1);
    let request = LookupRequest { questions: vec![Question { table, key: &key }] };
    let bytes = rkyv::to_bytes::<Failure>(&request).unwrap();
    let request = rkyv::access::<ArchivedLookupRequest<'_>, Failure>(&bytes).unwrap();
    let mut found = None;
    directory.answer(request, true, false, |reply| {
        let bytes = rkyv::to_bytes::<Failure>(reply).unwrap();
        let reply = rkyv::access::<ArchivedLookupReply<'_>, Failure>(&bytes).unwrap();
        let answer = &reply.answers[0];
        let leader = Some(answer.leader.to_native()).filter(|peer| *peer != RouteAnswer::NO_LEADER);
        let record = PartitionRecord::from_bytes(&answer.partition);
        let state = AnswerState::from_wire(answer.state).unwrap();
        assert_eq!(state == AnswerState::Known, record.is_some());
        assert!(record.iter().all(|record| record.addresses[0].is_some()));
        found = Some((state, leader.map(Peer), record.map(|record| record.group.0)));
    });
    found.expect("it answers")
}

/// Two shards, of which the first leads the system group and a table's only partition.
fn directory() -> Directory {
    let mut directory = Directory::default();
    let at = |peer: Peer| (peer, ([10, 0, 0, 1], 4700 + peer.0 as u16).into());
    directory.set_addresses([ONE, TWO].map(at).into_iter());
    let led = [partition(0, 0, (0, u64::MAX), 1), partition(TABLE, 5, (0, u64::MAX), 1)];
    assert_eq!(tell(&mut directory, ONE, false, 1, &led), Ok(()));
    assert_eq!(tell(&mut directory, ONE, true, 2, &[table(TABLE)]), Ok(()));
    directory
}

#[test]
fn a_new_leaders_word_counts_at_once_and_the_old_ones_no_more() {
    let mut directory = directory();
    let known = |leader| (AnswerState::Known, leader, Some(5));
    assert_eq!(ask(&mut directory, TABLE, 7), known(Some(ONE)));
    assert_eq!(ask(&mut directory, 0, 7), (AnswerState::Known, Some(ONE), Some(0)));
    let taken_over = partition(TABLE, 5, (0, u64::MAX), 2);
    tell(&mut directory, TWO, false, 3, std::slice::from_ref(&taken_over)).unwrap();
    assert_eq!(ask(&mut directory, TABLE, 7), known(Some(TWO)));
    // The old one is back, and leads nothing; then the new one is gone, too.
    tell(&mut directory, ONE, false, 4, &[]).unwrap();
    assert_eq!(ask(&mut directory, TABLE, 7), known(Some(TWO)));
    tell(&mut directory, TWO, false, 5, &[]).unwrap();
    assert_eq!(ask(&mut directory, TABLE, 7), known(None), "its members are still the ones to ask");
}

#[test]
fn tables_are_those_that_the_system_groups_leader_knows() {
    let mut directory = directory();
    let system = partition(0, 0, (0, u64::MAX), 2);
    // This one does not lead it, whatever it says.
    tell(&mut directory, TWO, true, 6, &[table(77)]).unwrap();
    assert_eq!(directory.tables(), 1);
    tell(&mut directory, TWO, false, 7, &[system]).unwrap();
    tell(&mut directory, TWO, true, 8, &[table(78)]).unwrap();
    assert_eq!(ask(&mut directory, TABLE, 7), (AnswerState::Unknown, None, None));
    // Its partition is forgotten with the last claim.
    assert_eq!(directory.partitions(), 2);
    tell(&mut directory, ONE, false, 9, &[]).unwrap();
    assert_eq!(directory.partitions(), 1);
}

#[test]
fn a_list_that_differs_is_asked_for_again_and_nonsense_is_counted() {
    let mut directory = directory();
    let request = directory.question(Some(ONE), 1, false);
    assert_eq!((request.list, request.after), (1, 2));
    let mut reply = RoutesReply {
        list: 1,
        after: 2,
        upto: 3,
        count: 2,
        digest: 0xbad,
        nodes: 1,
        cluster: [1; 16],
        peer: ONE.0,
        is_all: true,
        changes: vec![RouteChange { id: 6, record: b"no record" }],
        shards: Vec::new(),
    };
    assert_eq!(hear(&mut directory, ONE, false, &reply), Err(Differs));
    assert_eq!((directory.refused, directory.question(Some(ONE), 1, false).list), (1, 0));
    // An answer to a question that nobody remembers.
    reply.after = 3;
    assert_eq!(hear(&mut directory, ONE, false, &reply), Err(Differs));
    assert_eq!(ask(&mut directory, TABLE, 7).1, Some(ONE), "what is known holds meanwhile");
    tell(&mut directory, ONE, false, 1, &[partition(0, 0, (0, u64::MAX), 1)]).unwrap();
    assert_eq!(ask(&mut directory, TABLE, 7).1, None);
}

#[test]
fn answers_to_many_questions_for_the_longest_keys_fit_into_a_frame() {
    let mut directory = directory();
    let (_, bytes) = partition(TABLE, 5, (0, u64::MAX), 2);
    let mut record = PartitionRecord::from_bare_bytes(&bytes).unwrap();
    let border = |byte| Separator::from_bytes(&[byte; SEPARATOR_BYTES_MAX]).unwrap();
    record.range = KeyRange::new(border(1), Some(border(2))).unwrap();
    tell(&mut directory, TWO, false, 3, &[(5, record.to_bare_bytes())]).unwrap();
    let key = [1; SEPARATOR_BYTES_MAX];
    let questions = vec![Question { table: TABLE, key: &key }; super::QUESTIONS_MAX];
    let bytes = rkyv::to_bytes::<Failure>(&LookupRequest { questions }).unwrap();
    let request = rkyv::access::<ArchivedLookupRequest<'_>, Failure>(&bytes).unwrap();
    directory.answer(request, true, false, |reply| {
        let known = |answer: &&RouteAnswer<'_>| answer.state == AnswerState::Known as u8;
        assert!((1000..4000).contains(&reply.answers.iter().filter(known).count()));
        assert_eq!(reply.answers[4095], RouteAnswer::empty(AnswerState::NotYet));
        // It panics if that is too long.
        crate::frame::append(&mut crate::machine::SendBuf::new(), 1, reply);
    });
}

#[test]
fn a_name_finds_the_table_that_has_it_now() {
    let named = |directory: &mut Directory| {
        let name = format!("table-{TABLE}");
        let questions = vec![Question { table: Question::BY_NAME, key: name.as_bytes() }];
        let bytes = rkyv::to_bytes::<Failure>(&LookupRequest { questions }).unwrap();
        let request = rkyv::access::<ArchivedLookupRequest<'_>, Failure>(&bytes).unwrap();
        let mut found = None;
        directory.answer(request, true, false, |reply| {
            found = Some((
                AnswerState::from_wire(reply.answers[0].state),
                reply.answers[0].table.to_vec(),
            ));
        });
        found.expect("it answers")
    };
    let mut directory = directory();
    let (_, first) = table(TABLE);
    assert_eq!(named(&mut directory), (Some(AnswerState::Known), first.clone()));
    // A new leader lists a successor under the same name before the old table is dropped.
    let old = TableRecord::from_item(forebay_core::item::ItemRef::trusted(&first)).unwrap();
    let second = TableRecord { id: TableId(99), ..old }.to_item().to_bytes().unwrap();
    tell(&mut directory, TWO, false, 3, &[partition(0, 0, (0, u64::MAX), 2)]).unwrap();
    tell(&mut directory, TWO, true, 4, &[(99, second.clone())]).unwrap();
    assert_eq!(
        (named(&mut directory), directory.tables()),
        ((Some(AnswerState::Known), second), 1)
    );
    tell(&mut directory, TWO, true, 5, &[]).unwrap();
    assert_eq!(named(&mut directory), (Some(AnswerState::Unknown), Vec::new()));
}

#[test]
fn a_reply_with_references_has_the_same_results_and_each_record_once() {
    let mut directory = directory();
    let halves = [partition(11, 6, (0, u64::MAX / 2), 1), partition(11, 7, (1 << 63, u64::MAX), 1)];
    tell(&mut directory, ONE, true, 3, &[table(TABLE), table(11)]).unwrap();
    tell(&mut directory, TWO, false, 4, &halves).unwrap();
    let lookups: [(u64, &[u8]); 6] = [
        (13, &[1]),
        (Question::BY_NAME, b"table-11"),
        (TABLE, &[1]),
        (11, &[1]),
        (11, &[255]),
        (0, &[]),
    ];
    let reply = |times: usize, takes_references| {
        let questions = lookups.map(|(table, key)| Question { table, key }).repeat(times);
        let bytes = rkyv::to_bytes::<Failure>(&LookupRequest { questions }).unwrap();
        let request = rkyv::access::<ArchivedLookupRequest<'_>, Failure>(&bytes).unwrap();
        let mut reply = None;
        directory.answer(request, true, takes_references, |it| {
            reply = rkyv::to_bytes::<Failure>(it).ok()
        });
        reply.unwrap()
    };
    let replies = [reply(100, false), reply(100, true)];
    let [full, short] =
        replies.each_ref().map(|it| rkyv::access::<ArchivedLookupReply<'_>, Failure>(it).unwrap());
    assert!(full.resolved().eq(short.resolved()));
    assert!(full.answers.iter().all(|it| it.table.len() != 2 && it.partition.len() != 2));
    assert!(replies[1].len() <= reply(1, false).len() + 99 * lookups.len() * 28);
}
