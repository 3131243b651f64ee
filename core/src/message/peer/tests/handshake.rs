//! Tests that a handshake must match the system group's list of nodes.

use super::*;

#[test]
fn a_greeting_must_agree_with_the_system_group_in_every_word() {
    use HelloRefusal as R;
    let (me, greeter) = (identity(), other());
    let hello = greeter.hello(&expected(&me), 1);
    let known = expected(&greeter);
    let judge = |hello: Hello| me.judge(&hello, Some(&known), Some(&greeter.node_id));
    assert_eq!(judge(hello), Ok(PEER_PROTOCOL_NEWEST));
    assert_eq!(judge(Hello { protocol_newest: u16::MAX, ..hello }), Ok(PEER_PROTOCOL_NEWEST));
    let too_new = ClusterVersion::NEWEST.protocol() + 1;
    let cases = [
        (Hello { cluster_id: [9; 16], ..hello }, R::WrongCluster),
        (Hello { node_id: [9; 16], ..hello }, R::UnknownNode),
        (Hello { from: 99, ..hello }, R::UnknownNode),
        (Hello { shard: 99, ..hello }, R::UnknownNode),
        (Hello { to: 99, ..hello }, R::WrongShard),
        (Hello { to_node_id: [9; 16], ..hello }, R::WrongShard),
        (Hello { az: 99, ..hello }, R::WrongAz),
        (Hello { protocol_oldest: too_new, protocol_newest: too_new, ..hello }, R::VersionTooNew),
        (Hello { protocol_oldest: 0, protocol_newest: 0, ..hello }, R::VersionTooOld),
        (Hello { authentication: 0, ..hello }, R::WrongAuthentication),
    ];
    for (hello, refusal) in cases {
        assert_eq!(judge(hello), Err(refusal));
    }
    assert_eq!(me.judge(&hello, None, Some(&greeter.node_id)), Err(R::UnknownNode));
    let before = ClusterVersion::OLDEST.protocol() - 1;
    let old = Hello { protocol_oldest: 1, protocol_newest: before, ..hello };
    assert_eq!(judge(old), Err(R::VersionTooOld));
    let finished = Identity { version: ClusterVersion::NEWEST, ..me };
    let oldest = finished.hello(&expected(&greeter), 1).protocol_oldest;
    assert_eq!(oldest, ClusterVersion::NEWEST.protocol());
    assert_eq!(me.judge(&hello, Some(&known), None), Err(R::WrongAuthentication));
    let dev = Identity { authentication: Authentication::Dev, ..me };
    let hello = Hello { authentication: 0, ..hello };
    assert!(dev.judge(&hello, Some(&known), None).is_ok());
    for (index, refusal) in HelloRefusal::ALL.iter().enumerate() {
        assert_eq!(refusal.index(), index);
        assert_eq!(HelloRefusal::from_wire(*refusal as u16), Some(*refusal));
    }
}

#[test]
fn only_a_listed_peer_is_rejected_for_its_certificate() {
    let (me, peer) = (identity(), other());
    let hello = peer.hello(&expected(&me), 1);
    // The certificate's name is not in the node list, or belongs to another node there.
    for certified in [[0; 16], me.node_id] {
        let judge = |listed: Option<&Expected>| me.judge(&hello, listed, Some(&certified));
        assert_eq!(judge(None), Err(HelloRefusal::UnknownNode));
        assert_eq!(judge(Some(&expected(&peer))), Err(HelloRefusal::WrongCertificate));
    }
}
