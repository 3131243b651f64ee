//! What `forebay restore` does if the store fails the nodes before they have made progress.

use std::cell::RefCell;

use forebay_dynamodb::backup::BackupFault;

use super::*;
use crate::backup::restore::Delegated;
use crate::backup::restore::ranges::watch;

const SMALL: u64 = 1 << 30;
const HUGE: u64 = 10 << 40;
const RESTORED: Delegated = Delegated::Restored(Some(40));

/// The command takes the source for so many bytes.
fn restore(
    bytes: u64,
    part: &'static str,
    error: fn(String) -> ObjectError,
    seconds: u64,
) -> crate::backup::Result<Delegated> {
    let (rig, result) = (Rig::new(1, 40_000), RefCell::new(None));
    let time_micros = rig.world.block_on(rig.archive(&rig.node(0).1, true));
    let source = Source { name: "orders".into(), key: TABLE, time_micros, backup: None };
    rig.job.borrow_mut().job = Some(Job::new(source.clone(), true, true).to_json());
    rig.fault.replace(Some((
        part,
        error("the cause".into()),
        rig.world.elapsed() + Duration::from_secs(seconds),
    )));
    rig.measure(async |cluster, _| {
        result.replace(Some(watch(cluster, "restored", (&source, bytes), |_| {}, |_| {}).await));
        Ok(())
    });
    result.take().unwrap()
}

#[test]
fn only_a_long_outage_moves_a_restore_into_the_command_and_never_a_huge_one() {
    let outage =
        |bytes, seconds| restore(bytes, "/pins/", ObjectError::Unavailable, seconds).unwrap();
    assert_eq!(
        [outage(SMALL, 100), outage(HUGE, 400), outage(SMALL, 400)],
        [RESTORED, RESTORED, Delegated::Declined]
    );
}

#[test]
fn a_lasting_rejection_of_a_coordinator_or_of_its_tasks_ends_the_job_with_its_cause() {
    for part in ["/pins/", "/results/"] {
        assert_eq!(restore(HUGE, part, ObjectError::Denied, 15), Ok(RESTORED));
        assert_eq!(restore(SMALL, part, ObjectError::Denied, 150), Ok(Delegated::Declined));
        for kind in [ObjectError::Denied, ObjectError::Configuration] {
            let error = restore(HUGE, part, kind, 150).unwrap_err();
            assert!(
                error.fault == BackupFault::Invalid && error.message.contains("the cause"),
                "{error}"
            );
        }
    }
}

#[test]
fn a_restore_outlasts_a_denial_that_a_node_reports() {
    assert_eq!(restore(HUGE, "", ObjectError::Denied, 150), Ok(RESTORED));
}
