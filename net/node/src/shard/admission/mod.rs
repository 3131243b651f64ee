//! Admission control: decides whether an arriving request runs now, waits, or is throttled.
//!
//! | module | job |
//! |---|---|
//! | [`throttle`] | rejects requests that exceed a table's or partition's capacity |
//! | [`cost`] | finds a request's partition and minimum cost |
//! | [`metering`] | charges the final cost; receives capacities and GAC grants |
//! | [`quotas`] | reports the sizes of tables under quotas, and refuses writes beyond them |
//! | [`error_pacing`] | limits the rate at which throttling errors are sent |
//! | [`large_frames`] | limits the memory for partly received requests |
//! | [`sample`], [`load_reports`], [`load_splits`] | finds hot keys and partitions, reports them, and splits them |
//! | [`warm_splits`] | splits partitions in advance, for a warm throughput |
//!
//! The token buckets themselves are in [`forebay_core::admission`].

pub(super) mod cost;
pub(super) mod error_pacing;
pub(super) mod large_frames;
mod load_reports;
mod load_splits;
pub(super) mod metering;
mod quotas;
mod sample;
mod throttle;
mod warm_splits;
