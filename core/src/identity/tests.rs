//! Which servers a guard admits, and the form of ids.

use core::net::SocketAddr;

use super::Affiliation::{Anonymous, Cluster, Unjoined};
use super::*;

fn id(number: u8) -> ClusterId {
    ClusterId([number; 16])
}

fn at(host: u8) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, host], 4700))
}

fn identity(number: u8, predecessors: &[u8]) -> ClusterIdentity {
    let predecessors = predecessors.iter().copied().map(id).collect();
    ClusterIdentity { id: id(number), alias: None, predecessors, is_upgraded: true }
}

fn cluster(number: u8, predecessors: &[u8]) -> Affiliation {
    Cluster(identity(number, predecessors))
}

fn having_met(number: u8) -> Guard {
    let mut guard = Guard::new(None);
    guard.check(at(1), &cluster(number, &[])).unwrap();
    guard
}

/// Whether each server is admitted, one after the other.
fn admits<const N: usize>(guard: &mut Guard, servers: [Affiliation; N]) -> [bool; N] {
    servers.map(|shown| guard.check(at(1), &shown).is_ok())
}

#[test]
fn a_client_keeps_its_first_cluster_until_a_successor_appears_and_never_goes_back() {
    let mut guard = Guard::new(None);
    let servers = [Unjoined, cluster(1, &[]), cluster(2, &[]), Unjoined, Anonymous];
    assert_eq!(admits(&mut guard, servers), [true, true, false, false, false]);
    assert_eq!(guard.generation(), 0);
    let (successor, sibling) = (cluster(3, &[1]), cluster(4, &[1]));
    assert_eq!(admits(&mut guard, [successor, sibling, cluster(1, &[])]), [true, false, false]);
    guard.follow_configured([at(1)].chunks(1));
    assert_eq!((guard.current().id(), guard.generation()), (Some(id(3)), 1));
}

#[test]
fn a_configured_id_admits_only_its_cluster_and_successors() {
    let mut guard = Guard::new(Some(id(1)));
    assert_eq!(admits(&mut guard, [Unjoined, Anonymous, cluster(2, &[])]), [false; 3]);
    guard.follow_configured([at(1)].chunks(1));
    assert_eq!(*guard.current(), Unjoined);
    assert_eq!(admits(&mut guard, [cluster(3, &[1]), cluster(1, &[])]), [true, false]);
}

#[test]
fn two_clusters_from_the_same_files_are_not_mixed() {
    let named = |number| Cluster(ClusterIdentity { alias: Some(id(9)), ..identity(number, &[]) });
    assert_eq!(admits(&mut Guard::new(Some(id(9))), [named(1), named(2)]), [true, false]);
    assert_eq!(admits(&mut having_met(9), [named(1)]), [false]);
}

#[test]
fn another_cluster_is_followed_only_when_every_configured_name_leads_to_it() {
    let mut guard = having_met(1);
    let mut meet = |host, number: Option<u8>| {
        match number {
            Some(number) => _ = guard.check(at(host), &cluster(number, &[])),
            None => guard.unreachable(at(host)),
        }
        guard.follow_configured([&[at(1)][..], &[at(2), at(3)]]);
        guard.current().id()
    };
    for (host, number) in [(1, Some(2)), (4, Some(2)), (3, Some(3)), (1, None), (3, Some(2))] {
        assert_eq!(meet(host, number), Some(id(1)), "{host} {number:?}");
    }
    assert_eq!(meet(1, Some(2)), Some(id(2)));
}

#[test]
fn a_nodes_roles_follow_no_other_cluster_and_report_a_successor() {
    let mut guard = Guard::of_node();
    assert_eq!(admits(&mut guard, [cluster(2, &[]), Anonymous]), [false; 2]);
    guard.set_own(identity(1, &[]));
    assert_eq!(admits(&mut guard, [cluster(1, &[]), cluster(2, &[7])]), [true, false]);
    guard.follow_configured([at(1)].chunks(1));
    assert_eq!(admits(&mut guard, [cluster(3, &[1]), cluster(1, &[])]), [false, true]);
    assert!(!guard.supersede(&identity(2, &[7])) && guard.superseded_by().is_none());
    assert!(guard.supersede(&identity(3, &[1])));
    assert_eq!(guard.superseded_by(), Some(&identity(3, &[1])));
}

#[test]
fn an_id_is_32_hexadecimal_digits() {
    assert_eq!(id(0x0a).to_string(), "0a".repeat(16));
    assert_eq!(format!("{}\r\n", "0A".repeat(16)).parse(), Ok(id(0x0a)));
    for bad in ["", "a", &"g".repeat(32), &"0".repeat(33), &format!("+{}", "0".repeat(31))] {
        assert_eq!(bad.parse::<ClusterId>(), Err(InvalidClusterId), "{bad}");
    }
}

#[test]
fn golden_bytes_of_an_affiliation() {
    let shown = Cluster(ClusterIdentity { alias: Some(id(2)), ..identity(1, &[3]) });
    let bytes = rkyv::to_bytes::<rkyv::rancor::Failure>(&shown).unwrap();
    let golden: [&[u8]; 8] = [
        &[3; 16],                          // the predecessor
        &[2, 0, 0, 0],                     // Cluster
        &[1; 16],                          // id
        &[1],                              // Some
        &[2; 16],                          // alias
        &[0; 3],                           // padding
        &[200, 255, 255, 255, 1, 0, 0, 0], // predecessors: offset, length
        &[1, 0, 0, 0],                     // is_upgraded
    ];
    assert_eq!(bytes[..], golden.concat());
}
