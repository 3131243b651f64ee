//! Verdicts on one group. Its members are letters: `A` is a storage replica on the first node, `b` a log replica on
//! the second. Learners follow a space. `A` leads.

use serde_json::{from_value, json};

use super::*;

fn place(letter: char) -> usize {
    letter.to_ascii_lowercase() as usize - 'a' as usize
}

fn list(gone: &str) -> Topology {
    let node = |letter: char| {
        let at =
            Vec::from_iter((!gone.contains(letter)).then(|| format!("10.0.0.{}:1", place(letter))));
        json!({ "node_id": vec![place(letter); 16], "az": 0, "native": at, "peer": at })
    };
    let nodes = Vec::from_iter(('a'..='e').map(node));
    from_value(json!({ "cluster_id": vec![1; 16], "nodes": nodes })).unwrap()
}

fn census<'a>(list: &'a Topology, members: &str, silent: &str) -> Census<'a> {
    let shard = |letter| place(letter) as u32 * SHARDS_PER_NODE;
    let keeps = |letter: char| if letter.is_uppercase() { "storage" } else { "log" };
    let learners = Vec::from_iter(members.chars().skip_while(|it| *it != ' ').skip(1).map(shard));
    let letters = members.chars().filter(|it| *it != ' ');
    let listed = Vec::from_iter(letters.clone().map(|it| (shard(it), 0, keeps(it))));
    let mut census = Census { silent: silent.chars().map(place).collect(), ..Census::new(list) };
    for it in letters {
        let replica = json!({
            "group": 0, "member": 1, "keeps": keeps(it), "role": "following", "lease": it == 'A', "leader": 0,
            "members": listed, "learners": learners, "ballot": 1, "last_slot": 9, "chosen_slot": 9,
            "applied_slot": 9, "trimmed_slot": 0, "needs_snapshot": false,
        });
        if !census.silent.contains(&place(it)) && !list.nodes[place(it)].is_gone() {
            census.add(shard(it), from_value(replica).unwrap());
        }
    }
    census
}

/// Empty `words` stand for no objection.
#[track_caller]
fn assert_says(objections: &Objections, words: &str, case: impl std::fmt::Debug) {
    let said = objections.lines().join("\n");
    assert!(said.contains(words) && objections.is_empty() == words.is_empty(), "{case:?}: {said}");
}

#[test]
fn nodes_can_stop_only_if_a_quorum_with_a_full_copy_remains() {
    let list = list("");
    for case @ (members, silent, stopping, words) in [
        ("ABC", "", "a", ""),
        ("ABC", "", "ade", ""),
        ("ABC", "", "ab", "1 group, the system group, would lose its quorum"),
        ("ABC", "c", "a", "quorum; the replica on 10.0.0.2:1 does not respond"),
        ("ABC", "c", "c", ""),
        ("ABC", "cd", "c", "may hold groups"),
        ("ABC", "a", "b", "has no reachable leader"),
        ("ABC", "abc", "d", "no replica of the system group"),
        ("ABd c", "c", "a", ""),
        ("Abd", "", "a", "last full copy"),
        ("ABC d", "c", "a", "quorum"),
        ("ABCD", "", "ab", "quorum"),
        ("AB", "", "b", "quorum"),
    ] {
        let places = stopping.chars().map(place).collect();
        assert_says(&census(&list, members, silent).against_stopping(&places), words, case);
    }
}

#[test]
fn a_replica_counts_once_it_is_intact_in_touch_and_has_the_earlier_slot() {
    type Change = fn(&mut [(u32, GroupDescription)]);
    let list = list("");
    let cases: [(Change, &str); 6] = [
        (|it| it[1].1.applied_slot = 7, ""),
        (|it| it[1].1.applied_slot = 6, "catching up"),
        (|it| it[1].1.damaged = true, "rebuilt"),
        (|it| it[1].1.role = "joining".into(), "rebuilt"),
        (|it| it[1].1.leader = None, "no contact"),
        (|it| it[0].1.unreached = vec![SHARDS_PER_NODE], "no contact"),
    ];
    for (case, (change, words)) in cases.into_iter().enumerate() {
        let mut census = Census { earlier: [(0, 7)].into(), ..census(&list, "ABC", "") };
        change(census.groups.get_mut(&0).unwrap());
        assert_says(&census.against_stopping(&[2].into()), words, case);
        assert_says(&census.against_readiness(1, false), words, case);
    }
}

#[test]
fn a_node_is_not_ready_at_any_step_of_replacing_its_predecessor() {
    // The verdicts on node d if it has started empty, and if it has restarted.
    for case @ (members, gone, silent, verdicts) in [
        ("ABC", "c", "", ["lost a replica"; 2]),
        ("AB", "c", "", ["lost a replica"; 2]),
        ("ABd", "c", "", ["being rebuilt"; 2]),
        ("ABD", "c", "", [""; 2]),
        ("ABe", "c", "", ["lost a replica", ""]),
        ("ABC", "c", "a", ["no reachable leader", ""]),
        // Neither a move nor another node's absence delays it.
        ("ABC d", "", "", [""; 2]),
        ("ABD", "", "b", [""; 2]),
        ("ABd c", "", "c", [""; 2]),
        ("ABc d", "", "c", ["being rebuilt"; 2]),
    ] {
        let list = list(gone);
        for (was_empty, words) in [true, false].into_iter().zip(verdicts) {
            assert_says(
                &census(&list, members, silent).against_readiness(3, was_empty),
                words,
                case,
            );
        }
    }
}

#[test]
fn blocked_rebuilds_delay_only_the_readiness_of_a_node_that_started_empty() {
    let list = list("c");
    let census = Census { are_rebuilds_blocked: true, ..census(&list, "AB", "") };
    assert_says(&census.against_readiness(3, false), "", ());
    assert_says(&census.against_readiness(3, true), "lost a replica", ());
    assert_says(&census.against_stopping(&[1].into()), "quorum", ());
}
