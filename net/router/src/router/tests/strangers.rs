//! What clients without a valid signature can take from the others.

use super::http::{access_list, add_worker, put, run_jobs, signed_request};
use super::world::{MILLI, World};
use crate::router::http::access::Access;
use crate::router::http::worker::Jobs;

/// A router that accepts the key of [`signed_request`].
fn secured() -> (World, Jobs) {
    let (mut world, (_, key, unix_seconds)) = (World::new(5, 3, 1, None), signed_request());
    world.router.http.access = Some(Access::new(unix_seconds));
    let jobs = add_worker(&mut world);
    world.memds[1].access = Some((access_list(1, &key, true), false));
    world.run_for(300 * MILLI);
    (world, jobs)
}

#[test]
fn stalled_uploads_are_refused_without_a_known_key_and_get_half_of_the_memory_with_one() {
    let signed = signed_request().0;
    let known = signed.replace("Length: 2", "Length: 16000000");
    let (unknown, unsigned) =
        (known.replace("FBAKTEST", "FBAKELSE"), known.replace("Authorization", "Other"));
    for (head, statuses) in [(unsigned, &[400; 20][..]), (unknown, &[400; 20]), (known, &[503; 12])]
    {
        let (mut world, _jobs) = secured();
        let uploads = [(); 20].map(|()| {
            let conn = world.connect_http();
            world.send_http(conn, [head.as_bytes(), &vec![b' '; 15_000_000]].concat());
            world.run_for(MILLI);
            conn
        });
        let conn = world.connect_http();
        world.send_http(conn, signed.into());
        world.run_for(100 * MILLI);
        assert_eq!(world.take_statuses(conn), [200]);
        let closed = uploads.into_iter().take_while(|it| !world.is_open(*it));
        assert_eq!(
            Vec::from_iter(closed)
                .into_iter()
                .flat_map(|it| world.take_statuses(it))
                .collect::<Vec<_>>(),
            statuses
        );
        assert!(world.router.http.has_room(128 << 20));
    }
}

#[test]
fn strangers_fill_at_most_half_of_the_workers_queue() {
    let (mut world, _jobs) = secured();
    let head = signed_request().0.replace("Length: 2", "Length: 15000002");
    let statuses = [(); 10].map(|()| {
        let conn = world.connect_http();
        world.send_http(conn, [head.as_bytes(), &vec![b' '; 15_000_000]].concat());
        world.run_for(10 * MILLI);
        world.take_statuses(conn)
    });
    assert_eq!(statuses.concat(), [503; 2]);
}

#[test]
fn a_body_is_not_decompressed_before_its_signature_is_checked() {
    let (mut world, mut jobs) = secured();
    let signed =
        signed_request().0.replace("Content-Length", "Content-Encoding: gzip\r\nContent-Length");
    // The body is no gzip. The attempt to decompress it ends its connection, and a wrong signature does not.
    for (request, stays_open) in
        [(signed.replace("Signature=d", "Signature=e"), true), (signed, false)]
    {
        let conn = world.connect_http();
        world.send_http(conn, request.into());
        run_jobs(&mut world, &mut jobs);
        assert_eq!((world.take_statuses(conn), world.is_open(conn)), (vec![400], stays_open));
    }
}

#[test]
fn silent_connections_at_the_limit_make_room_and_an_idle_established_one_stays() {
    let mut world = World::new(9, 3, 1, None);
    world.router.limit_connections(40);
    let established = world.connect_http();
    world.send_http(established, put("users", 1));
    world.run_for(200 * MILLI);
    let silent = [(); 40].map(|()| world.connect_http());
    world.run_for(2_100 * MILLI);
    let newcomer = world.connect_http();
    for conn in [established, newcomer] {
        world.send_http(conn, put("users", 2));
    }
    world.run_for(200 * MILLI);
    assert_eq!([established, newcomer].map(|it| world.take_statuses(it)), [&[200; 2][..], &[200]]);
    assert!(!world.is_open(silent[0]) && world.is_open(silent[25]));
}

#[test]
fn a_router_that_established_clients_almost_fill_waits_for_a_slow_newcomer() {
    let mut world = World::new(9, 3, 1, None);
    world.router.limit_connections(40);
    for id in 0..30 {
        let conn = world.connect_http();
        world.send_http(conn, put("users", id));
    }
    let newcomer = world.connect_http();
    world.run_for(3_000 * MILLI);
    world.send_http(newcomer, put("users", 30));
    world.run_for(200 * MILLI);
    assert_eq!(world.take_statuses(newcomer), [200]);
}
