//! Which time and which tables a plan has. Tables are described in seconds.

use forebay_archive::{ArchivedTable, Window};
use forebay_core::ids::TableId;
use forebay_core::table::{KeySchema, KeyType, Restore, TableRecord};

use super::*;

const CLUSTER: ClusterId = ClusterId([1; 16]);

type Table = (ArchivedTable, Vec<Window>);

fn table(name: &str, created: u64, windows: &[(u64, u64)]) -> Table {
    let record = TableRecord {
        id: TableId(created),
        name: name.to_owned(),
        schema: KeySchema::partition_only("id", KeyType::S),
        hash_seed: u128::from(created).to_le_bytes(),
        status: TableStatus::Active,
        created_unix_millis: created * 1000,
        founded: true,
        capacity: None,
    };
    let window = |&(from, until): &(u64, u64)| Window {
        from_micros: from * 1_000_000,
        until_micros: until * 1_000_000 + 500,
    };
    (
        ArchivedTable::new(CLUSTER, Definition { record, settings: Default::default() }),
        windows.iter().map(window).collect(),
    )
}

fn orders() -> Table {
    table("orders", 10, &[(11, 1000)])
}

fn deleted((table, windows): Table, at: u64) -> Table {
    (ArchivedTable { deleted_micros: Some(at * 1_000_000), ..table }, windows)
}

/// Plans for `orders` and `others`, with the target's table `orders`. Returns the time, the ids of the restored tables
/// and the names of those left out; or the error.
fn plan(others: &[Table], when: When, existing: Option<Definition>) -> String {
    let selection =
        Selection { cluster: CLUSTER, when, skipped: Vec::new(), prefix: String::new() };
    let tables = histories([others, &[orders()]].concat());
    let existing = Vec::from_iter(
        tables.iter().map(|it| existing.clone().filter(|_| it.table.name() == "orders")),
    );
    selection.decide(tables, &existing).map_or_else(
        |error| error.message,
        |plan| {
            assert!(plan.tables.iter().all(|it| it.found.source.time_micros == plan.time_micros));
            let ids = Vec::from_iter(plan.tables.iter().map(|it| it.found.source.key.id));
            let left_out = Vec::from_iter(plan.left_out.iter().map(|it| &it.0[..])).join(" ");
            format!("{} {ids:?} [{left_out}]", plan.time_micros / 1000)
        },
    )
}

fn newest(others: &[Table]) -> String {
    plan(others, When::Latest, None)
}

#[test]
fn all_tables_get_the_latest_time_that_each_has() {
    let users = table("users", 20, &[(21, 995)]);
    assert_eq!(newest(std::slice::from_ref(&users)), "994999 [10, 20] []");
    assert_eq!(
        newest(&[users, table("visits", 30, &[(31, 900), (998, 1001)])]),
        "899999 [10, 20, 30] []"
    );
}

#[test]
fn a_new_table_without_a_base_moves_the_time_before_its_creation() {
    assert_eq!(newest(&[table("users", 990, &[])]), "988999 [10] [users]");
    assert_eq!(newest(&[table("users", 1005, &[(1006, 1007)])]), "999999 [10] [users]");
    assert_eq!(newest(&[table("users", 990, &[(991, 1007)])]), "999999 [10, 990] []");
}

#[test]
fn deleted_and_excluded_tables_hold_nothing_back() {
    let users = || table("users", 20, &[(21, 950)]);
    assert_eq!(newest(&[deleted(users(), 951)]), "999999 [10] []");
    assert_eq!(newest(&[deleted(users(), 1005)]), "999999 [10] [users]");
    assert_eq!(plan(&[deleted(users(), 951)], When::Exactly(900_000), None), "900000 [10, 20] []");
    // The first table's deletion was not recorded.
    assert_eq!(newest(&[users(), table("users", 960, &[(961, 1001)])]), "999999 [10, 960] []");
    let mut excluded = users();
    excluded.0.definition.settings.archive_disabled = true;
    assert_eq!(newest(&[excluded]), "999999 [10] [users]");
}

#[test]
fn a_deleted_table_whose_last_writes_never_arrived_is_named() {
    let mut users = table("users", 20, &[(21, 500)]);
    users.0.definition.record.status = TableStatus::Deleting;
    for users in [users.clone(), deleted(users.clone(), 900)] {
        assert_eq!(plan(&[users], When::Exactly(600_000), None), "600000 [10] [users]");
    }
    assert_eq!(newest(&[deleted(users, 900)]), "999999 [10] []");
}

#[test]
fn a_long_gap_costs_writes_only_if_the_operator_says_so() {
    let users = [table("users", 20, &[(21, 60)])];
    for when in [When::Latest, When::Exactly(900_000)] {
        let error = plan(&users, when, None);
        assert!(
            error.contains("--time 1970-01-01T00:00:59.999Z")
                && error.ends_with("add --skip users"),
            "{error}"
        );
    }
    assert_eq!(plan(&users, When::Exactly(59_999), None), "59999 [10, 20] []");
    assert!(newest(&[table("users", 5, &[])]).ends_with("add --skip users"));
}

#[test]
fn a_repeated_run_keeps_its_time_and_accepts_no_other_table() {
    let restored = |unix_millis| {
        let mut copy = orders().0.definition;
        copy.record.id = TableId(1);
        copy.settings.restore = Some(Restore {
            source_table: "orders".to_owned(),
            backup: None,
            unix_millis,
            job: None,
        });
        Some(copy)
    };
    let users = [table("users", 20, &[(21, 1005)])];
    for when in [When::Latest, When::Relative(990_000), When::Exactly(980_000)] {
        assert_eq!(plan(&users, when, restored(980_000)), "980000 [10, 20] []");
    }
    assert!(plan(&users, When::Exactly(990_000), restored(980_000)).contains("orders exists"));
    assert!(plan(&users, When::Latest, Some(orders().0.definition)).contains("orders exists"));
    // It was restored alone, and has half a millisecond more.
    assert!(plan(&users, When::Latest, restored(1_000_000)).contains("restored table orders"));
}

#[test]
fn the_list_of_tables_shows_creations_and_deletions_that_no_definition_does() {
    let with_list = |mut tables: Vec<Table>, listed: &[&Table], is_outdated| {
        let listed = listed.iter().map(|it| it.0.definition.clone()).collect();
        add_listed(CLUSTER, TableList { tables: listed, is_outdated }, &mut tables);
        newest(&tables)
    };
    assert_eq!(with_list(Vec::new(), &[&table("users", 990, &[])], false), "988999 [10] [users]");

    // Its feeds went on while its deletion waited for the store.
    let (users, mut retired) = (table("users", 20, &[(21, 1005)]), table("users", 20, &[]));
    retired.0.definition.record.status = TableStatus::Deleting;
    retired.0.definition.settings.history.deleted_unix_millis = Some(900_000);
    assert_eq!(with_list(vec![users], &[&retired], false), "999999 [10] []");

    let abandoned = || vec![table("users", 20, &[(21, 900)])];
    assert_eq!(with_list(abandoned(), &[], false), "999999 [10] [users]");
    assert_eq!(with_list(abandoned(), &[], true), "899999 [10, 20] []");
}

#[test]
fn tables_that_are_far_ahead_get_a_time_of_their_own_and_a_caveat() {
    for (until, expected) in [(90_000, [999, 89_999, 89_999]), (1_100, [999; 3])] {
        let ahead = [table("users", 20, &[(21, until)]), table("visits", 30, &[(31, until + 1)])];
        let mut tables = histories([&ahead[..], &[orders()]].concat());
        let skipped = Window { from_micros: 500_000_000, until_micros: until * 1_000_000 };
        tables[1..].iter_mut().for_each(|it| it.skipped = vec![skipped]);
        let selection = Selection {
            cluster: CLUSTER,
            when: When::Latest,
            skipped: Vec::new(),
            prefix: String::new(),
        };
        let plan = selection.decide(tables, &[None, None, None]).unwrap();
        let seconds = plan.tables.iter().map(|it| it.found.source.time_micros / 1_000_000);
        assert_eq!(Vec::from_iter(seconds), expected);
        assert_eq!(plan.caveats.is_empty(), expected[0] == expected[1]);
    }
}
