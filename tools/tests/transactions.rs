//! Transactions of the Rust client on real clusters.

use std::io::{BufRead as _, BufReader, Lines};
use std::process::{ChildStderr, Stdio};
use std::time::Duration;

use forebay_core::calendar::utc;
use forebay_core::table::TableStatus;
use forebay_core::transaction::HOME_TABLE;
use forebay_launcher::{OwnedChild, signal};
use forebay_net::client::{
    CancellationReason, Client, ConditionExpression, ErrorCode, Item, TransactionError,
    UpdateExpression,
};

use crate::archive::{run_well, wait_until_archived};
use crate::support::front::{Front, ROUTERS};
use crate::support::nodes::{Layout, Nodes, PATIENCE, metric, wait_for};
use crate::support::process::{bench, code, stderr, stdout};
use crate::support::writers::{create, delete};
use crate::support::{scratch, text};

/// Longer than a lease, and than the age at which recovery takes over an attempt.
const FREEZE: Duration = Duration::from_millis(1500);
/// Longer than the client's timeout, so that outcomes are unknown and transfers are retried with their tokens.
const CLIENT_FREEZE: Duration = Duration::from_millis(5200);
const RESTORES: u64 = 5;

fn key(id: &str) -> Item {
    Item::new().with("id", id)
}

async fn write_and_read_two_tables(client: &Client, prefix: &str) {
    let users = create(client, &format!("{prefix}-users"), 2).await;
    let orders = create(client, &format!("{prefix}-orders"), 2).await;
    let ada = key("ada").with("orders", 0);
    let setup = client.transact_write().action(users.put(&ada)).action(users.put(&key("bob")));
    setup.action(orders.put(&key("old"))).token(users.name()).send().await.unwrap();

    let order = |id: &str| {
        let is_new = ConditionExpression::not_exists("id");
        client
            .transact_write()
            .action(users.update(&key("ada"), UpdateExpression::new().add("orders", 1)))
            .action(
                orders.put(&key(id).with("user", "ada")).condition(is_new).return_old_on_failure(),
            )
            .action(orders.delete(&key("old")))
            .action(users.check(&key("bob"), ConditionExpression::exists("id")))
    };
    let committed = order("1").token(prefix).send().await.unwrap();
    let units: Vec<_> = committed.consumed.iter().map(|it| it.write_capacity_units).collect();
    assert_eq!((committed.is_replay, units), (false, vec![4.0, 4.0]));
    assert!(order("1").token(prefix).send().await.unwrap().is_replay);
    let reused = order("2").token(prefix).send().await;
    assert!(matches!(reused, Err(TransactionError::TokenMismatch)), "{reused:?}");
    let moved = client.transact_write().action(users.put(&ada)).token(prefix).send().await;
    assert!(matches!(moved, Err(TransactionError::TokenMismatch)), "{moved:?}");
    let again = order("1").send().await;
    let Err(TransactionError::Cancelled(reasons)) = again else { panic!("{again:?}") };
    let failed = CancellationReason::ConditionFailed(Some(key("1").with("user", "ada")));
    assert_eq!(reasons, [None, Some(failed), None, None]);

    let read = client.transact_get().get(users.get(&key("ada")).projection(["orders"]));
    let read = read.get(orders.get(&key("old"))).get(orders.get(&key("1")));
    let (items, consumed) = read.send_with_consumed_capacity().await.unwrap();
    let expected = [Some(Item::new().with("orders", 1)), None, Some(key("1").with("user", "ada"))];
    assert_eq!((&items[..], consumed[0].read_capacity_units), (&expected[..], 4.0));

    let twice = client.transact_write().action(users.put(&ada)).action(users.delete(&key("ada")));
    for invalid in [twice, client.transact_write()] {
        let result = invalid.send().await;
        let Err(TransactionError::Client(error)) = result else { panic!("{result:?}") };
        assert_eq!(error.code(), Some(ErrorCode::InvalidRequest));
    }

    // The handle follows its name to a new table.
    delete(client, orders.name()).await;
    let result = order("1").send().await;
    let Err(TransactionError::Client(error)) = result else { panic!("{result:?}") };
    assert_eq!(error.code(), Some(ErrorCode::UnknownTable));
    create(client, orders.name(), 1).await;
    order("1").send().await.unwrap();
}

#[tokio::test]
async fn the_client_commits_cancels_replays_and_reads_with_and_without_a_router() {
    let Some(dir) = scratch() else { return };
    let nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let front = Front::start(dir.path(), &nodes);
    let routed = front.connect().await.with_request_timeout(PATIENCE);
    write_and_read_two_tables(&routed, "routed").await;
    let direct = nodes.connect_patiently().await;
    write_and_read_two_tables(&direct, "direct").await;
    // Both clients still know the old table.
    replace_homes(&nodes).await;
    write_and_read_two_tables(&routed, "routed-later").await;
    write_and_read_two_tables(&direct, "direct-later").await;
}

/// Follows the advice to skip the wait for tokens.
async fn replace_homes(nodes: &Nodes) {
    let client = nodes.connect_patiently().await;
    let output =
        nodes.admin(&["replace-transactions", "--node", &nodes.natives[0].to_string(), "--yes"]);
    assert!(output.status.success(), "{output:?}");
    let replaced = async {
        loop {
            match client.describe_table(HOME_TABLE).await.map_err(|error| error.to_string()) {
                Ok(table) if table.status == TableStatus::Active => return,
                Err(advice) => {
                    if let Some((start, _)) = advice.split_once(" to skip the wait") {
                        client.delete_table(start.rsplit(' ').next().unwrap()).await.unwrap();
                    }
                }
                Ok(_) => {}
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(PATIENCE, replaced).await.unwrap();
}

/// A running `forebay-bench transfers`, which checks every read and finally every account.
struct Transfers {
    child: OwnedChild,
    progress: Lines<BufReader<ChildStderr>>,
}

impl Transfers {
    fn start(target: &str) -> Transfers {
        let mut command = bench().expect("it was there");
        command.args("transfers --banks 20 --clients 8 --reads 30 --duration 1h".split(' '));
        let mut child = command.args(["--target", target]).stderr(Stdio::piped()).spawn().unwrap();
        let progress = BufReader::new(child.stderr.take().unwrap()).lines();
        Transfers { child: OwnedChild(child), progress }
    }

    /// Waits until a transfer has committed in the time between two further progress lines.
    fn wait_for_progress(&mut self) {
        let mut counts = self.progress.by_ref().map(|line| {
            let line = line.unwrap();
            let count = line.split_whitespace().nth(2).and_then(|word| word.parse::<u64>().ok());
            count.unwrap_or_else(|| panic!("{line}"))
        });
        let first = counts.next();
        assert!(counts.any(|count| Some(count) > first), "the transfers have ended");
    }

    fn audit(mut self) {
        signal(&self.child.0, "INT");
        let said: Vec<_> = self.progress.map(Result::unwrap).collect();
        assert_eq!(self.child.0.wait().unwrap().code(), Some(6), "{said:#?}");
        assert!(said.last().unwrap().contains("the report covers"), "{said:#?}");
    }
}

/// Checks the table's sums, and returns the number of its transfers.
fn check(target: &str, table: &str) -> u64 {
    let words = ["transfers", "--check", "--target", target, "--table", table];
    let output = bench().expect("it was there").args(words).output().unwrap();
    assert_eq!(code(&output), 0, "{table}: {}", stderr(&output));
    stdout(&output).split_whitespace().find_map(|word| word.parse().ok()).unwrap()
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn transfers_keep_their_sum_through_kills_pauses_splits_moves_and_restores() {
    let (Some(dir), Some(_)) = (scratch(), bench()) else { return };
    let archive = dir.path().join("archive");
    let section = format!("[archive]\nurl = {archive:?}\ninterval_seconds = 1\n");
    let mut nodes = Layout::of(4).sections(&section).start(dir.path());
    nodes.init(3);
    let names: Vec<String> = nodes.natives.iter().map(ToString::to_string).collect();
    let admin = |nodes: &Nodes, words: &[&str]| {
        let output = nodes.admin(words);
        assert_eq!(code(&output), 0, "{words:?}: {}", stderr(&output));
    };
    // MemDS must name only members of the cluster.
    let spare = nodes.natives.pop();
    let mut front = Front::start(dir.path(), &nodes);
    nodes.natives.extend(spare);
    let [one, other] = ROUTERS.map(|place| front.node(place).native());
    let (target, options) = (format!("forebay://{one},{other}"), ["--archive", text(&archive)]);
    let mut transfers = Transfers::start(&target);
    transfers.wait_for_progress();
    let (first_second, _) = wait_until_archived("transfers", &options);

    for router in ROUTERS {
        admin(&nodes, &["split", "--node", &names[1], "--table", "transfers"]);
        let leader = nodes.leader("transfers");
        nodes.kill(leader);
        front.kill(router);
        transfers.wait_for_progress();
        nodes.restart(leader);
        front.restart(router);
        nodes.wait_until_whole(3);
        for frozen in [nodes.node(nodes.leader("transfers")), front.node(router)] {
            frozen.signal("STOP");
            std::thread::sleep(FREEZE);
            frozen.signal("CONT");
        }
    }
    signal(&transfers.child.0, "STOP");
    std::thread::sleep(CLIENT_FREEZE);
    signal(&transfers.child.0, "CONT");
    admin(&nodes, &["join", &names[3], "--node", &names[1]]);
    admin(&nodes, &["drain", &names[0]]);
    transfers.audit();

    // A coordinator that dies leaves its locks to the nodes.
    let mut doomed = Transfers::start(&target);
    doomed.wait_for_progress();
    drop(doomed);
    // A Scan can see half of a transfer that is still committing, and the gauge is only a sample. A transactional read
    // succeeds only once the bank's locks are gone.
    let read_every_bank = "transfers --banks 20 --clients 1 --reads 100 --duration 1 --target";
    let output = bench().unwrap().args(read_every_bank.split(' ')).arg(&target).output().unwrap();
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    let locks = |place| metric(&nodes, place, "transaction_locks");
    wait_for("unlocked", || (0..4).all(|place| locks(place) == 0));
    let total = check(&target, "transfers");

    let (from, until) = wait_until_archived("transfers", &options);
    assert_eq!(from, first_second, "the archive has a gap");
    let restore = |step| {
        let second = from + (until - from) * step / RESTORES;
        let (name, time) = (format!("at-{second}"), utc(second));
        let words = ["restore", "transfers", "--to", &name, "--node", &names[1], "--time", &time];
        run_well(&words, &options);
        check(&target, &name)
    };
    let counts: Vec<u64> = (1..=RESTORES).map(restore).collect();
    assert!(counts.is_sorted() && 0 < counts[0] && counts[0] < total, "{counts:?} of {total}");
    assert_eq!(counts.last(), Some(&total));
}
