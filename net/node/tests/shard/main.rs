//! A shard end to end, without ring or socket: requests in, replies out, over a simulated disk.
//!
//! | file | idea |
//! |---|---|
//! | `shell` | the node in memory that the tests drive |
//! | `operations` | what every request does |
//! | `packed` | reads of packed items |
//! | `refusals` | what bad requests and bad bytes get |
//! | `released_phrases` | the wording that released binaries match in error messages |
//! | `rights`, `audit` | who may send what; the audit log |
//! | `in_flight` | replies wait for what they depend on; failed logs |
//! | `retries` | writes with ids are recognised after failovers, splits and restarts |
//! | `waiting` | parked reads, stalled writes, slow peers |
//! | `stages` | a delay appears in the histogram of its stage |
//! | `cluster` | several nodes in memory |
//! | `healing` | members of dead nodes are replaced, nodes join |
//! | `moves` | members that live move: nodes are emptied, and take their share |
//! | `unable`, `unreachable` | leaders that cannot write; those that routers cannot reach |
//! | `deletions` | a deleted table's name is free only when no leader serves the table |
//! | `full_disks` | what frees space works on full disks |
//! | `routes` | MemDS servers hear what a shard leads |
//! | `restores` | closed tables, loads, and the relay of backup calls |
//! | `metering` | capacity units, and tables' limits |
//! | `quotas` | quotas of bytes and tables, an operator's limit, and each table's usage |
//! | `fair` | tables that share a full shard |
//! | `overload` | which writes an overloaded shard refuses |
//! | `slices`, `lists` | turns and messages are bounded |
//! | `splits` | partitions divide under reads and writes |
//! | `stalls` | nodes with a full or hung disk, or a network that loses large packets |
//! | `feeds` | change feeds: records, bases, budgets |
//! | `transactions` | locks meet plain writes, restarts, splits, feeds and full disks |
//! | `lifecycle` | clean stops, restarts, tables through power cuts, several shards |
//! | `unreadable` | checksummed bytes that say nothing end the shard by name |
//! | `workload` | seeded random work against a model, with crashes in between |

mod audit;
mod checks;
mod cluster;
mod cut_off;
mod deletions;
mod envelopes;
mod fair;
mod feeds;
mod full_disks;
mod healing;
mod in_flight;
mod leading_zones;
mod lifecycle;
mod lists;
mod long_turns;
mod metering;
mod moves;
mod operations;
mod overload;
mod packed;
mod quotas;
mod refusals;
mod released_phrases;
mod replies;
mod requests;
mod restores;
mod retries;
mod rights;
mod routes;
mod shell;
mod slices;
mod splits;
mod stages;
mod stalls;
mod sweeps;
mod throughput;
mod transactions;
mod unable;
mod unreachable;
mod unreadable;
mod waiting;
mod workload;
