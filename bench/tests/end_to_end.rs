//! The tests of the real binary. They form one test program, because each further one would compile
//! `support` and the client again. `cargo test --workspace --test end_to_end compare::` runs the
//! tests of one file.

mod bad_input;
mod compare;
mod disturb;
mod dynamodb;
mod etcd;
mod failover;
mod features;
mod gameday;
mod hdrhistogram;
mod hot_partition;
mod interrupt;
mod load;
mod memcached;
mod memds;
mod redis;
mod replication;
mod report;
mod router_figures;
mod scenarios;
mod support;
mod transfers;
mod workers;
