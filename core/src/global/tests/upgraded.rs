//! What cluster version 13 adds: removals that drain, resynchronizations, and shared definitions.

use super::*;
use crate::admission::Capacity;
use crate::table::{Index, Projected, TableSettings, from_json, to_json};

crate::catches! {
    LeaveUnfilledBehind => the_only_complete_replica_serves_until_another_is_filled,
    IgnoreRegionRollback => a_region_that_was_put_back_resynchronizes,
    RepairRevives => a_repair_restores_or_deletes_items_only_by_the_operators_choice,
}

fn upgraded() -> (Replicas, Replicas) {
    let (mut a, mut b) = pair();
    (a.safeguards, b.safeguards) = (Some(Safeguards::default()), Some(Safeguards::default()));
    greet(&a, &mut b);
    greet(&b, &mut a);
    (a, b)
}

#[test]
fn the_only_complete_replica_serves_until_another_is_filled() {
    let (mut a, mut b) = upgraded();
    a.change(&ReplicaChange::Remove("a".to_owned()), 3_000_000);
    assert!(a.has_removal() && a.regions.has_peers() && !a.regions.is_leaving);
    b.change(&ReplicaChange::Filled, 3_000_000);
    greet(&b, &mut a);
    assert_eq!((a.regions.is_leaving, a.drain_targets("a")), (true, Some(vec![2])));
    let (copy, region) = (a.regions.copy, "a".to_owned());
    a.change(&ReplicaChange::Detach { copy, region, lost_after_micros: None }, 4_000_000);
    assert!(a.regions.awaits_release() && !a.has_removal());
}

#[test]
fn a_replica_that_learns_of_its_removal_rejects_writes_until_it_is_released() {
    let (mut a, mut b) = upgraded();
    b.change(&ReplicaChange::Filled, 3_000_000);
    let (copy, region) = (a.regions.copy, "b".to_owned());
    a.change(&ReplicaChange::Detach { copy, region, lost_after_micros: Some(0) }, 4_000_000);
    assert!(!a.regions.is_leaving, "the replica that stays takes writes");

    let mut state = FeatureState { replicas: Some(b), ..FeatureState::default() };
    let mut rejects_after = |change: &ReplicaChange| {
        state.change_replicas(2, change, 5_000_000)?;
        Ok::<_, String>(state.replicas.as_ref().unwrap().regions.is_leaving)
    };
    let add = ReplicaChange::Add { own: "b".to_owned(), region: "c".to_owned() };
    let routine = [
        ReplicaChange::Merge(a.greeting()),
        ReplicaChange::Drain("b".to_owned()),
        ReplicaChange::Dispose { deletes: false },
    ];
    assert!(rejects_after(&ReplicaChange::Release).unwrap_err().contains("is not removed"));
    assert!(routine.iter().all(|it| rejects_after(it) == Ok(true)));
    assert!(rejects_after(&add).unwrap_err().contains("replicas release"));
    assert_eq!(rejects_after(&ReplicaChange::Release), Ok(false));
    assert!(routine.iter().chain([&add]).all(|it| rejects_after(it) == Ok(false)));
}

#[test]
fn an_unfilled_replica_leaves_at_once_and_stays_closed() {
    let (mut a, mut b) = upgraded();
    a.change(&ReplicaChange::Drain("b".to_owned()), 3_000_000);
    assert!(a.regions.has_peers(), "it may have opened meanwhile");
    greet(&a, &mut b);
    greet(&b, &mut a);
    assert!(b.regions.is_detached() && b.is_filling() && !a.regions.has_peers());
}

#[test]
fn a_region_that_was_put_back_resynchronizes() {
    let (mut a, mut b) = upgraded();
    b.regions.floor_micros = 7;
    let (mut copy, late) = (b.clone(), a.clone());
    b.change(&ReplicaChange::RaiseCounter { peer: 1, from: 0 }, 3_000_000);
    greet(&b, &mut a);
    for sender in [&a, &late] {
        greet(sender, &mut b);
        assert_eq!(b.resync(), None);
    }
    greet(&a, &mut copy);
    assert_eq!(copy.merged(&a.greeting()), copy, "it begins only once");
    for (is_copying, revision) in [(false, 4_000_000), (true, 5_000_000)] {
        assert_eq!(
            (copy.resync(), copy.regions.floor_micros),
            (Some(Resync { is_copying, prunes: true }), 0)
        );
        assert_ne!(a.regions.members, copy.regions.members, "the peer copies again");
        greet(&copy, &mut a);
        let advance = ReplicaChange::AdvanceResync(copy.regions.copy);
        (0..2).for_each(|_| copy.change(&advance, revision));
    }
    assert_eq!((copy.resync(), a.resync()), (None, None));
}

#[test]
fn a_repair_restores_or_deletes_items_only_by_the_operators_choice() {
    for (missing, expected) in [
        (Missing::Report, [(7, false); 2]),
        (Missing::Restore, [(0, false); 2]),
        (Missing::Trust("b".to_owned()), [(0, true), (7, false)]),
    ] {
        let (mut a, mut b) = upgraded();
        (a.regions.floor_micros, b.regions.floor_micros) = (7, 7);
        a.change(&ReplicaChange::Repair(missing), 3_000_000);
        greet(&a, &mut b);
        assert_eq!(
            [a.regions, b.regions].map(|it| (it.floor_micros, it.resync.unwrap().prunes)),
            expected
        );
    }
}

#[test]
fn the_last_replica_names_its_loss_unless_its_peer_has_waited_for_it() {
    for has_waited in [false, true] {
        let (mut a, mut b) = upgraded();
        b.change(&ReplicaChange::Filled, 3_000_000);
        b.change(&ReplicaChange::Drain("b".to_owned()), 3_000_000);
        let (copy, region) = (a.regions.copy, "a".to_owned());
        let alone = ReplicaChange::Detach { copy, region, lost_after_micros: None };
        a.change(&if has_waited { ReplicaChange::DetachAll(copy) } else { alone }, 4_000_000);
        greet(&a, &mut b);
        assert!(b.regions.is_detached());
        assert_eq!(b.safeguards.unwrap().losses.is_empty(), has_waited);
    }
}

/// The system group runs a request again when its change is chosen, until it changes nothing.
#[test]
fn no_request_of_an_operator_changes_anything_the_second_time() {
    use ReplicaChange::{Add, Drain, Release, Remove, Repair, ShareDefinition, Verify};
    let mut changes =
        vec![Repair(Missing::Report), Repair(Missing::Restore), ShareDefinition, Release];
    for name in ["a", "b", "c"] {
        let region = || name.to_owned();
        let add = Add { own: "a".to_owned(), region: region() };
        changes.extend([add, Drain(region()), Remove(region()), Verify(region())]);
        changes.push(Repair(Missing::Trust(region())));
    }
    for removed in ["none", "a", "b"] {
        let mut replicas = upgraded().0;
        let (copy, region) = (replicas.regions.copy, removed.to_owned());
        replicas
            .change(&ReplicaChange::Detach { copy, region, lost_after_micros: None }, 3_000_000);
        for both in changes.iter().flat_map(|a| changes.iter().map(move |b| [a, b])) {
            let mut state =
                FeatureState { replicas: Some(replicas.clone()), ..FeatureState::default() };
            for change in both {
                let [once, twice] = [(); 2].map(|()| {
                    let _ = state.change_replicas(1, change, 4_000_000);
                    state.clone()
                });
                assert_eq!(once, twice, "{both:?} without {removed}");
            }
        }
    }
}

fn definitions(are_shared: [bool; 2]) -> [TableSettings; 2] {
    let (a, b) = upgraded();
    [(a, are_shared[0]), (b, are_shared[1])].map(|(it, is_shared)| {
        let replicas = Some(Replicas { sharing: is_shared.then(Sharing::default), ..it });
        let feature_state = FeatureState { replicas, ..FeatureState::default() };
        TableSettings { feature_state, ..TableSettings::default() }
    })
}

fn edit(settings: &mut TableSettings, now_micros: u64, change: impl FnOnce(&mut TableSettings)) {
    let old = settings.clone();
    change(settings);
    settings.version_parts(
        &old,
        old.feature_state.replicas.as_ref().unwrap().regions.table,
        now_micros,
    );
}

/// Returns what differs afterwards.
fn exchange(a: &mut TableSettings, b: &mut TableSettings) -> Vec<String> {
    let schema = KeySchema::partition_only("id", KeyType::S);
    a.adopt_parts(b, &schema);
    b.adopt_parts(a, &schema);
    a.differing_parts(b)
}

fn index(name: &str, key_type: KeyType) -> Index {
    let (name, schema) = (name.to_owned(), KeySchema::partition_only("city", key_type));
    Index {
        name,
        schema: schema.into(),
        projected: Projected::All,
        is_local: false,
        declared_capacity: None,
    }
}

#[test]
fn concurrent_changes_of_a_definition_merge_and_a_later_one_wins_whatever_the_clocks() {
    let [mut a, mut b] = definitions([true; 2]);
    let units = |units| Some(Capacity::Provisioned { read_units: units, write_units: units });
    edit(&mut a, 900, |it| it.features.indexes.push(index("by-city", KeyType::S)));
    edit(&mut b, 5, |it| it.declared_capacity = units(5));
    assert!(exchange(&mut a, &mut b).is_empty());
    assert_eq!([&a, &b].map(|it| it.features.indexes[0].declared_capacity), [units(5); 2]);
    edit(&mut b, 6, |it| (it.features.indexes, it.declared_capacity) = (Vec::new(), units(9)));
    assert!(exchange(&mut a, &mut b).is_empty());
    assert_eq!((a.features.indexes.len(), a.declared_capacity), (0, units(5)));
}

#[test]
fn indexes_that_exclude_each_other_differ_until_one_is_dropped() {
    let [mut a, mut b] = definitions([true; 2]);
    edit(&mut a, 1, |it| it.features.indexes.push(index("text", KeyType::S)));
    edit(&mut b, 1, |it| it.features.indexes.push(index("number", KeyType::N)));
    assert_eq!(exchange(&mut a, &mut b), ["index number", "index text"]);
    edit(&mut b, 2, |it| it.features.indexes.clear());
    assert!(exchange(&mut a, &mut b).is_empty() && b.features.index("text").is_some());
    for number in 0..500 {
        edit(&mut a, 3, |it| {
            it.features.indexes = vec![index(&format!("by-{number}"), KeyType::S)]
        });
    }
    assert!(to_json(&a.feature_state).len() < 4_000, "dropped indexes are forgotten");
}

#[test]
fn an_older_replica_keeps_its_definition_until_an_operator_opts_in() {
    for is_first_shared in [false, true] {
        let [mut a, mut b] = definitions([is_first_shared, false]);
        edit(&mut a, 1, |it| it.features.ttl_attribute = Some("ends".to_owned()));
        edit(&mut b, 1, |it| it.features.indexes.push(index("by-city", KeyType::S)));
        assert_eq!(exchange(&mut a, &mut b), ["TTL", "index by-city"]);
        let (features, opt_in) = (b.features.clone(), ReplicaChange::ShareDefinition);
        b.feature_state.change_replicas(2, &opt_in, 9).unwrap();
        assert!(exchange(&mut a, &mut b).is_empty() && a.features == features);
    }
}

#[test]
fn golden_json_of_versions_12_and_13() {
    let old = concat!(
        r#"{"id":1,"regions":{"region":"a","table":1,"members":{},"copy":2,"floor_micros":3},"filled":[1],"#,
        r#""peers":{"b":{"refusal":null,"verified_micros":4,"differences":0,"first_difference":null}}}"#,
    );
    let new = concat!(
        r#"{"id":1,"regions":{"region":"a","table":1,"members":{},"copy":2,"floor_micros":3,"is_leaving":true,"#,
        r#""shares_definition":true,"resync":{"is_copying":true,"prunes":true}},"#,
        r#""filled":[1],"peers":{"b":{"refusal":null,"verified_micros":4,"differences":0,"first_difference":null,"#,
        r#""coverage":{"up_to_micros":3,"pending_keys":1,"backlog_bytes":9},"#,
        r#""observed":{"is_resyncing":true,"backlog_bytes":9},"differing_parts":["TTL"],"compared_micros":5}},"#,
        r#""safeguards":{"leaving":[1],"forced":[1],"losses":{"c":3},"resync":{"is_copying":true,"prunes":true},"#,
        r#""repair":6,"missing":{"Trust":"b"},"#,
        r#""counters":{"2":{"own":7,"seen":8}}},"sharing":{"since":[1,1],"parts":{"TTL":[5,2]}}}"#,
    );
    for json in [old, new] {
        assert_eq!(to_json(&from_json::<Replicas>(json.as_bytes()).unwrap()), json);
    }
}
