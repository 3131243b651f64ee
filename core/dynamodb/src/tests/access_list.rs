//! Copying the access list by differences.

use forebay_core::time::Nanos;

use super::policies::{app, change};
use super::*;
use crate::auth::{AccessList, AccessPage, Change, Entry, Follower, Grants, Verifier};

fn key(number: u64) -> Entry {
    let mut key = app(&["things"]);
    key.info.id = number.to_string();
    Entry::Key(key, Grants::default())
}

fn list(numbers: std::ops::Range<u64>) -> AccessList {
    let mut list = AccessList::default();
    numbers.for_each(|it| _ = list.apply(change(it, key(it))));
    list
}

fn delete(list: &mut AccessList, number: u64) {
    list.apply(Change { entry: None, ..change(list.revision() + 1, key(number)) });
}

#[derive(Default)]
struct Router(Follower, Verifier);

impl Router {
    /// Polls each list in turn, at this second, until an update is complete. Returns the changes that were sent.
    fn follow(&mut self, lists: &[&AccessList], second: u64) -> Option<usize> {
        let (now, mut sent) = (Nanos(second * Nanos::PER_SECOND), 0);
        for list in lists.iter().cycle().take(200) {
            let page = list.page(self.0.after());
            sent += page.changes.len();
            if let Some(changes) = self.0.take(page, now, now) {
                self.1.apply(&changes);
                return Some(sent);
            }
        }
        None
    }
}

#[test]
fn ten_thousand_keys_arrive_in_pages_and_a_change_alone() {
    let (mut list, mut router) = (list(1..10_001), Router::default());
    assert_eq!((router.follow(&[&list], 0), router.1.key_count()), (Some(10_000), 10_000));
    let lagging = list.clone();
    delete(&mut list, 7);
    assert_eq!((router.follow(&[&lagging, &list], 0), router.1.key_count()), (Some(1), 9_999));
    assert_eq!(router.follow(&[&lagging], 0), None, "a revoked key does not return");
    let stale = AccessPage { age_millis: 60_000, ..lagging.page(router.0.after()) };
    assert_eq!(
        router.0.take(stale, Nanos(60 * Nanos::PER_SECOND), Nanos(60 * Nanos::PER_SECOND)),
        None
    );
    assert_eq!(router.0.after(), list.revision());
}

#[test]
fn dropped_tombstones_and_a_replaced_cluster_make_a_follower_read_everything() {
    let (mut first, mut router) = (list(1..2001), Router::default());
    router.follow(&[&first], 0);
    (1..1501).for_each(|it| delete(&mut first, it));
    assert_eq!(first.changes().count(), 500 + 1024);
    router.follow(&[&first], 0).unwrap();
    assert_eq!(router.1.key_count(), 500);
    for (second, replacement) in [(10, list(1..4)), (20, list(2..6)), (30, list(0..0))] {
        router.follow(&[&replacement], second).unwrap();
        assert_eq!(router.1.key_count(), replacement.entry_count());
    }
}

#[test]
fn a_leader_without_the_cluster_key_revokes_keys_and_adds_none() {
    let (mut list, mut router) = (list(1..3), Router::default());
    router.follow(&[&list], 0);
    delete(&mut list, 1);
    [2, 3].into_iter().for_each(|it| _ = list.apply(change(10 + it, key(it))));
    let mut wrapped = AccessList::default();
    for mut change in list.changes().cloned() {
        let secrets = change.entry.iter_mut().flat_map(|it| Arc::make_mut(it).secrets_mut().1);
        secrets.for_each(|it| *it = format!("wrapped:{}", "0".repeat(200)).as_str().into());
        wrapped.apply(change);
    }
    router.follow(&[&wrapped], 0).unwrap();
    assert_eq!(format!("{:?}", router.1), r#"{"2"}"#);
    router.follow(&[&list], 0).unwrap();
    assert_eq!(router.1.key_count(), 2);
}
