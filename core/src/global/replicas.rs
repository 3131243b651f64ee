//! What a region's system group knows of a global table's replicas.
//!
//! No consensus spans the regions. Each changes its own [`Members`], and greets its peers with them; every field only
//! grows, so all merges end equal. A replica listens only to those that it knows as peers, so a new one stays closed
//! until all the others know it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Missing, Resync, Safeguards, Sharing};
use crate::planted::{self, Bug};

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The error is a message for the user. A region's name is also a label of its certificate's DNS name.
pub fn check_region_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_valid = (1..=32).contains(&name.len())
        && name.bytes().all(is_allowed)
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && !name.ends_with('-');
    let rule =
        "a region's name has up to 32 of a-z, 0-9 and '-', and begins with a letter, as in `eu-1`";
    is_valid.then_some(()).ok_or_else(|| rule.to_owned())
}

/// One replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The revision that added it; 1 for the first. A replica that was removed, or whose addition was lost with the
    /// region that made it, never passes for a later one, because it lacks tombstones.
    pub incarnation: u64,
    /// The id of its table; None until that exists.
    pub table: Option<u64>,
    /// It takes no part any more.
    pub is_removed: bool,
    /// Rises with each of its requests for new copies.
    pub resyncs: u64,
}

impl Member {
    fn merge(&mut self, other: Member) {
        if other.incarnation > self.incarnation {
            *self = other;
        } else if other.incarnation == self.incarnation {
            // Two tables: the region has lost the first.
            let is_split = self.table.zip(other.table).is_some_and(|(own, its)| own != its);
            self.is_removed |= other.is_removed || is_split;
            (self.table, self.resyncs) =
                (self.table.max(other.table), self.resyncs.max(other.resyncs));
        }
    }
}

/// All replicas that a table has or had, by region.
pub type Members = BTreeMap<String, Member>;

/// What the partitions of a global table log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Regions {
    /// The name of this region.
    pub region: String,
    /// The id of the table here.
    pub table: u64,
    /// As far as this region knows.
    pub members: Members,
    /// The revision that last changed the members. It names the copies that follow.
    pub copy: u64,
    /// Values that were written before this time have reached all replicas (**Rule (region floor)**).
    pub floor_micros: u64,
    /// This replica rejects writes, because it is being removed, or was removed and is not released yet.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_leaving: bool,
    /// It has a [`Sharing`], so another region can disable its TTL.
    #[serde(default, skip_serializing_if = "is_default")]
    pub shares_definition: bool,
    /// See [`Safeguards::resync`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub resync: Option<Resync>,
}

impl Regions {
    /// Whether this replica was removed.
    #[must_use]
    pub fn is_detached(&self) -> bool {
        self.members
            .get(&self.region)
            .is_none_or(|it| it.is_removed || it.table != Some(self.table))
    }

    /// Whether this replica was removed, and rejects writes until an operator releases it. Its clients would otherwise
    /// go on writing to a table that no other region hears of.
    #[must_use]
    pub fn awaits_release(&self) -> bool {
        self.is_leaving && self.is_detached()
    }

    /// The other replicas, by region.
    pub fn peers(&self) -> impl Iterator<Item = (&str, &Member)> {
        let is_attached = !self.is_detached();
        let members = self.members.iter().map(|(region, member)| (region.as_str(), member));
        members.filter(move |(region, it)| is_attached && !it.is_removed && *region != self.region)
    }

    /// The region of the peer that has this table.
    #[must_use]
    pub fn region_of(&self, table: u64) -> Option<&str> {
        self.peers().find(|(_, it)| it.table == Some(table)).map(|(region, _)| region)
    }

    /// Whether a value from before the floor replaces an older one that is stored. No purged delete lies between them.
    #[must_use]
    pub fn takes_old_updates(&self) -> bool {
        self.resync.is_some_and(|it| !it.prunes)
    }

    /// Whether writes need versions.
    #[must_use]
    pub fn has_peers(&self) -> bool {
        self.peers().next().is_some()
    }
}

/// What a region has found out about a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerState {
    /// Why the peer has refused the last greeting, for people.
    pub refusal: Option<String>,
    /// When the last verification ended, in microseconds since 1970; 0 if none has.
    pub verified_micros: u64,
    /// The keys whose items differed then.
    pub differences: u64,
    /// The first of them, and its range, for people.
    pub first_difference: Option<String>,
    /// What that verification covered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coverage: Option<Coverage>,
    /// As of the last greeting that the peer has responded to.
    #[serde(default, skip_serializing_if = "is_default")]
    pub observed: Observed,
    /// The parts of the definition in which the peer differs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub differing_parts: Vec<String>,
    /// When the greeting arrived that last changed them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub compared_micros: u64,
}

/// What a verification proves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    /// It has compared all writes up to this time.
    pub up_to_micros: u64,
    /// The keys whose items differed by later writes, which may have been on their way.
    pub pending_keys: u64,
    /// What the two replicas had yet to send to each other when it read them.
    pub backlog_bytes: u64,
}

/// See [`PeerState::observed`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observed {
    /// The peer may lack values.
    pub is_resyncing: bool,
    /// During a removal: what the two replicas have yet to send to each other.
    pub backlog_bytes: Option<u64>,
}

/// The regions of a global table, and the state of each replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replicas {
    /// Equal in all regions. It tells the table from others of its name.
    pub id: u64,
    /// What the table's partitions know of the replicas.
    pub regions: Regions,
    /// The replicas' tables that have got a complete copy. Only they serve clients.
    pub filled: BTreeSet<u64>,
    /// By region.
    pub peers: BTreeMap<String, PeerState>,
    /// None before cluster version 13.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub safeguards: Option<Safeguards>,
    /// None while each region keeps its own definition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sharing: Option<Sharing>,
}

/// What one replica tells another, and what that one responds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// See [`Replicas::id`].
    pub id: u64,
    /// The sender's region.
    pub from: String,
    /// The id of the sender's table.
    pub table: u64,
    /// The sender's.
    pub members: Members,
    /// See [`Replicas::filled`].
    pub filled: BTreeSet<u64>,
    /// The sender's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub safeguards: Option<Safeguards>,
}

/// A change of [`Replicas`]. Each may be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaChange {
    /// Adds a replica in `region`.
    Add {
        /// The name of this region.
        own: String,
        /// Another one's.
        region: String,
    },
    /// Removes the replica in this region once its writes have arrived elsewhere. It keeps its items, and
    /// [awaits its release](Regions::awaits_release).
    Drain(String),
    /// The same, but an unreachable region is given up after a bounded wait.
    Remove(String),
    /// Makes this removed replica an ordinary table, which takes writes.
    Release,
    /// Ends a removal, unless the members have changed since `copy`.
    Detach {
        /// See [`Regions::copy`].
        copy: u64,
        /// The replica's.
        region: String,
        /// If it was not drained: see [`Safeguards::losses`].
        lost_after_micros: Option<u64>,
    },
    /// Ends the removal of all replicas, which have each other's writes, unless the members have changed since this
    /// [copy](Regions::copy).
    DetachAll(u64),
    /// Ends the wait of a table that [awaits its deletion](Safeguards::awaits_deletion).
    Dispose {
        /// False keeps the table.
        deletes: bool,
    },
    /// Ends a stage of the resynchronization, unless the members have changed since this [copy](Regions::copy).
    AdvanceResync(u64),
    /// Raises this replica's [counter](super::Counters) for a peer.
    RaiseCounter {
        /// The id of the peer's table.
        peer: u64,
        /// The value that the peer has confirmed.
        from: u64,
    },
    /// Gives every replica the highest value that any has, however old.
    Repair(Missing),
    /// Makes this region's definition that of all, and has later changes travel.
    ShareDefinition,
    /// The peer in this region has responded.
    Observed(String, Observed),
    /// Takes in a peer's greeting.
    Merge(Greeting),
    /// Has all replicas copied to each other again, unless that was asked for after the [copy](Regions::copy) `after`.
    Resync {
        /// See above.
        after: u64,
        /// A partition here has lost values to `forebay recover`, and needs old ones too (**Rule (recovered runs)**).
        has_lost_values: bool,
    },
    /// Raises the floor, unless the members have changed since the [copy](Regions::copy) with which it was computed.
    RaiseFloor {
        /// See above.
        copy: u64,
        /// See [`Regions::floor_micros`].
        floor_micros: u64,
    },
    /// This replica has got a complete copy.
    Filled,
    /// A peer has accepted the greeting, or has refused it for this reason.
    Greeted(String, Option<String>),
    /// A verification against a peer has ended. Only the fields about it count.
    Verified(String, PeerState),
    /// Makes a verification against this peer due.
    Verify(String),
}

impl Replicas {
    /// Of a table that becomes global, or does so again after it was detached.
    #[must_use]
    pub fn first(id: u64, region: &str, table: u64) -> Replicas {
        let members = [(
            region.to_owned(),
            Member { incarnation: 1, table: Some(table), ..Member::default() },
        )];
        let regions = Regions {
            region: region.to_owned(),
            table,
            members: members.into(),
            ..Regions::default()
        };
        Replicas { id, regions, filled: [table].into(), ..Replicas::default() }
    }

    /// Of a new, empty table in `region`. None unless the greeting asks for one.
    #[must_use]
    pub fn joining(
        greeting: &Greeting,
        region: &str,
        table: u64,
        revision: u64,
    ) -> Option<Replicas> {
        let mut members = greeting.members.clone();
        members.get_mut(region).filter(|it| !it.is_removed && it.table.is_none())?.table =
            Some(table);
        let regions = Regions {
            region: region.to_owned(),
            table,
            members,
            copy: revision,
            ..Regions::default()
        };
        Some(Replicas {
            id: greeting.id,
            regions,
            filled: greeting.filled.clone(),
            ..Replicas::default()
        })
    }

    /// What it tells its peers.
    #[must_use]
    pub fn greeting(&self) -> Greeting {
        let Regions { region, table, members, .. } = self.regions.clone();
        Greeting {
            id: self.id,
            from: region,
            table,
            members,
            filled: self.filled.clone(),
            safeguards: self.safeguards.clone(),
        }
    }

    /// What merging a greeting would give.
    #[must_use]
    pub fn merged(&self, greeting: &Greeting) -> Replicas {
        let mut merged = self.clone();
        merged.change(&ReplicaChange::Merge(greeting.clone()), self.regions.copy + 1);
        merged
    }

    /// Whether this replica waits for its first copy, and is closed to clients.
    #[must_use]
    pub fn is_filling(&self) -> bool {
        !self.filled.contains(&self.regions.table)
    }

    /// Whether this replica has got a complete copy.
    #[must_use]
    pub fn is_filled(&self, member: &Member) -> bool {
        member.table.is_some_and(|table| self.filled.contains(&table))
    }

    /// Whether the greeting's sender has heard of this replica, or of its successor.
    #[must_use]
    pub fn is_known_to(&self, greeting: &Greeting) -> bool {
        let incarnation = |of: &Members| of.get(&self.regions.region).map(|it| it.incarnation);
        incarnation(&greeting.members) >= incarnation(&self.regions.members)
    }

    /// Whether the greeting is a peer's.
    #[must_use]
    pub fn knows(&self, greeting: &Greeting) -> bool {
        let incarnation = greeting.members.get(&greeting.from).map(|it| it.incarnation);
        let is_sender = |(region, it): (&str, &Member)| {
            region == greeting.from
                && Some(it.incarnation) == incarnation
                && it.table.is_none_or(|table| table == greeting.table)
        };
        greeting.id == self.id && self.regions.peers().any(is_sender)
    }

    /// Makes a change. If that changes the members, `revision` names the copies that follow.
    pub(crate) fn change(&mut self, change: &ReplicaChange, revision: u64) {
        let before = self.regions.members.clone();
        let is_released = *change == ReplicaChange::Release
            || self.regions.is_detached() && !self.regions.is_leaving;
        match change {
            ReplicaChange::Add { region, .. } => {
                let known = self.regions.members.get(region);
                if known.is_none_or(|it| it.is_removed) {
                    let incarnation = revision.max(known.map_or(0, |it| it.incarnation) + 1);
                    self.regions
                        .members
                        .insert(region.clone(), Member { incarnation, ..Member::default() });
                }
            }
            ReplicaChange::Drain(region) => self.begin_removal(region, false),
            ReplicaChange::Remove(region) => self.begin_removal(region, true),
            ReplicaChange::Detach { copy, region, lost_after_micros }
                if *copy == self.regions.copy =>
            {
                if let Some(safeguards) = &mut self.safeguards {
                    safeguards.losses.extend(lost_after_micros.map(|it| (region.clone(), it)));
                }
                self.regions.members.entry(region.clone()).and_modify(|it| it.is_removed = true);
            }
            &ReplicaChange::DetachAll(copy) if copy == self.regions.copy => {
                self.regions.members.values_mut().for_each(|it| it.is_removed = true);
            }
            ReplicaChange::Dispose { .. } | ReplicaChange::Release => {
                self.safeguards.iter_mut().for_each(|it| it.awaits_deletion = false);
            }
            ReplicaChange::Merge(greeting) if self.knows(greeting) => {
                for (region, member) in &greeting.members {
                    self.regions.members.entry(region.clone()).or_default().merge(*member);
                }
                // Only this replica knows when it is filled.
                self.filled.extend(greeting.filled.iter().filter(|it| **it != self.regions.table));
                self.merge_safeguards(greeting, revision);
            }
            &ReplicaChange::Resync { after, has_lost_values } if after == self.regions.copy => {
                match has_lost_values {
                    true => self.begin_refill(true, revision),
                    false => self.request_copies(0),
                }
            }
            &ReplicaChange::AdvanceResync(copy) if copy == self.regions.copy => {
                self.advance_resync()
            }
            &ReplicaChange::RaiseCounter { peer, from } => {
                let counters = self.safeguards.as_mut().and_then(|it| it.counters.get_mut(&peer));
                if let Some(counters) = counters.filter(|it| it.own == from) {
                    counters.own += 1;
                }
            }
            ReplicaChange::Repair(missing) => self.begin_repair(missing, revision),
            ReplicaChange::ShareDefinition => {
                self.sharing.get_or_insert_default().opt_in(self.regions.table, revision);
            }
            ReplicaChange::Observed(region, observed) => {
                let peer = self.peers.entry(region.clone()).or_default();
                peer.observed = *observed;
                if observed.is_resyncing {
                    peer.verified_micros = 0;
                }
            }
            &ReplicaChange::RaiseFloor { copy, floor_micros } if copy == self.regions.copy => {
                self.regions.floor_micros = self.regions.floor_micros.max(floor_micros);
            }
            ReplicaChange::Filled => _ = self.filled.insert(self.regions.table),
            ReplicaChange::Greeted(region, refusal) => {
                self.peers.entry(region.clone()).or_default().refusal.clone_from(refusal);
            }
            ReplicaChange::Verified(region, verified) => {
                let peer = self.peers.entry(region.clone()).or_default();
                let PeerState { refusal, observed, differing_parts, compared_micros, .. } =
                    std::mem::take(peer);
                *peer = PeerState {
                    refusal,
                    observed,
                    differing_parts,
                    compared_micros,
                    ..verified.clone()
                };
            }
            ReplicaChange::Verify(region) => {
                self.peers.entry(region.clone()).and_modify(|it| it.verified_micros = 0);
            }
            ReplicaChange::Merge(_)
            | ReplicaChange::Detach { .. }
            | ReplicaChange::DetachAll(_)
            | ReplicaChange::AdvanceResync(_)
            | ReplicaChange::Resync { .. }
            | ReplicaChange::RaiseFloor { .. } => {}
        }
        self.settle_safeguards();
        let regions = &mut self.regions;
        regions.is_leaving |= regions.is_detached() && !is_released;
        regions.shares_definition = self.sharing.is_some();
        let removed = |members: &Members| members.values().filter(|it| it.is_removed).count();
        let skips_copies =
            planted::has(Bug::NoCopyAfterLoss) && removed(&regions.members) > removed(&before);
        if regions.members != before && !skips_copies {
            regions.copy = revision;
        }
        self.peers.retain(|name, it| {
            *it != PeerState::default() && regions.peers().any(|(region, _)| region == name)
        });
    }
}
