//! Rollback detection: after a restart, a shard asks its peers how far they have seen its WAL, before it votes
//! again.
//!
//! ```text
//!   start ─► links come up ─► each peer reports what it has seen ─┬─ the WAL has it ─► the peer is accepted
//!              │                                                  └─ it does not ─► the store fails
//!              └─ all have reported, or a second has passed ─► members promise, accept and run for election
//! ```
//!
//! **Rule (identity).** A WAL that has lost its end, or was restored from an older backup, looks intact. Its
//! members would vote as if they had never made the missing promises. So every batch of messages carries the
//! sender's durable position ([`Standing`]), and a peer remembers a position beyond everything that it has
//! counted as accepted.
//!
//! A restarted shard exchanges no group messages with a peer until that peer has reported the position
//! ([`Remembered`]). It does not send its own position before then, which would overwrite the peer's. It waits
//! [`PATIENCE_NANOS`] for the remaining peers, because one may be gone and two of three must be able to
//! continue. A late report still counts.
//!
//! An *observer* is a [partner](super::partners), or any shard that remembers a position. A former partner may be the only
//! one that knows of a membership change, without which the stale member and another outdated one would be a quorum. A
//! stale directory does not know its observers, so shard 0 of every node names those on its node. They are asked through
//! the relay until they respond, which needs no link.
//!
//! A directory that is detectably a copy waits for all of them, or until an operator accepts it.
//!
//! A peer also reveals a rollback if it rejects the handshake because it has seen a later incarnation of this
//! shard.
//!
//! Not detected: the loss of entries for which a leader counted its own WAL just before it stopped, if it sent
//! nothing afterwards.

use std::collections::{BTreeSet, HashSet};

use forebay_core::ids::Lsn;
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{MeshStep, Remembered, Standing};
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;
use forebay_storage::marks::Seen;
use forebay_storage::store::Store;

use super::member::Members;
use super::mesh::Mesh;

/// How long a restarted shard waits for all peers' reports.
pub(super) const PATIENCE_NANOS: u64 = Nanos::PER_SECOND;
/// Shards that are named in a line.
const NAMED_MAX: usize = 8;

/// The check of this shard's WAL after a restart, and the reports for its peers' checks.
#[derive(Debug, Default)]
pub struct WalCheck {
    /// When this shard began to ask. None if it has no past to check.
    asks_since: Option<Nanos>,
    /// Linked peers that have yet to be sent what this shard remembers of their WALs.
    pub(super) untold: Vec<Peer>,
    /// Peers that have reported on a link, and are not sent this shard's position yet.
    just_heard: Vec<Peer>,
    /// The observers that have yet to report.
    missing: BTreeSet<Peer>,
    /// Shard 0 of each node that has yet to name this shard's observers there.
    missing_nodes: BTreeSet<Peer>,
    /// The members may not act yet.
    waits: bool,
    /// The wait was logged.
    is_logged: bool,
}

impl WalCheck {
    /// Whether members here must not act yet.
    pub fn waits(&self) -> bool {
        self.waits
    }

    /// When to look again.
    pub(super) fn next_due(&self) -> Option<Nanos> {
        let since = self.asks_since.filter(|_| self.waits && !self.is_logged)?;
        Some(since + PATIENCE_NANOS)
    }

    pub(super) fn accept_peer(&mut self, members: &mut Members, peer: Peer) {
        if let Some(checked) = &mut members.checked_peers {
            checked.insert(peer);
            self.just_heard.push(peer);
        }
    }

    /// Fails the store if its WAL lacks what the observer has seen.
    pub(super) fn compare(&mut self, store: &mut Store, observer: Peer, remembered: Remembered) {
        let Remembered { incarnation, durable_lsn } = remembered;
        if incarnation > 0 {
            store.compare_with(observer, Seen { incarnation, durable_lsn: Lsn(durable_lsn) });
        }
        self.missing.remove(&observer);
    }

    /// Starts the check after a restart.
    pub(super) fn begin(&mut self, members: &mut Members, mesh: &mut Mesh, now: Nanos) {
        (self.asks_since, self.waits) = (Some(now), true);
        members.checked_peers = Some(HashSet::new());
        mesh.links.withhold_position();
        self.list_observers(members, mesh);
    }

    /// Lists the shards and nodes to ask. A stale directory learns of some only from a later topology.
    pub(super) fn list_observers(&mut self, members: &Members, mesh: &Mesh) {
        if self.asks_since.is_none() {
            return;
        }
        let missing = mesh
            .all_peers()
            .filter(|it| mesh.watches(members, *it) && !members.may_exchange_with(*it))
            .collect();
        let asks_nodes = mesh.is_sparse && !planted::has(Bug::AskOnlyKnownPeers);
        let shards = mesh.all_peers().chain([mesh.me]);
        let nodes = shards.filter(|peer| asks_nodes && peer.is_first_shard()).collect();
        (self.missing, self.missing_nodes) = (missing, nodes);
    }

    /// Repeats the requests that have no response yet. Until [`PATIENCE_NANOS`], every call asks the nodes.
    pub(super) fn ask_missing_observers(
        &mut self,
        members: &Members,
        mesh: &mut Mesh,
        repeats: bool,
        now: Nanos,
    ) {
        if repeats {
            for peer in self.missing.clone() {
                self.ask_position(members, mesh, peer, now);
            }
        } else if self.next_due().is_none() {
            return;
        }
        for node in self.missing_nodes.clone() {
            if node != mesh.me {
                mesh.links.send_routed(node, &MeshStep::AskObservers);
            } else if let Some(observers) = mesh.roster.local_observers_of(node, now) {
                self.add_observers(members, mesh, node, &observers, now);
            }
        }
    }

    fn ask_position(&self, members: &Members, mesh: &mut Mesh, observer: Peer, now: Nanos) {
        if mesh.missed_nanos(members, observer, now) == 0 {
            mesh.links.send_routed(observer, &MeshStep::AskPosition);
        }
    }

    /// Asks the observers that a node's shard 0 has named.
    pub(super) fn add_observers(
        &mut self,
        members: &Members,
        mesh: &mut Mesh,
        node: Peer,
        observers: &[u32],
        now: Nanos,
    ) {
        if !self.missing_nodes.remove(&node) {
            return;
        }
        for peer in observers.iter().copied().map(Peer) {
            if mesh.is_peer(peer) && !members.may_exchange_with(peer) {
                self.missing.insert(peer);
                self.ask_position(members, mesh, peer, now);
            }
        }
    }

    /// Reports to newly linked peers what this shard has seen of their WALs, and updates the position that
    /// messages carry.
    pub(super) fn report_positions(&mut self, mesh: &mut Mesh, store: &Store) {
        self.just_heard.drain(..).for_each(|peer| mesh.links.resume_position(peer));
        let Seen { incarnation, durable_lsn } = store.wal.position();
        // **Rule (failed drive).** The peers must keep the position of the WAL on the drive, which may return.
        if !store.is_driveless || planted::has(Bug::ReportDrivelessWal) {
            mesh.links.set_standing(Standing { incarnation, durable_lsn: durable_lsn.0 });
        }
        for peer in std::mem::take(&mut self.untold) {
            let Seen { incarnation, durable_lsn } = store.marks.remembered(peer);
            let remembered = Remembered { incarnation, durable_lsn: durable_lsn.0 };
            mesh.links.send_urgent(peer, &remembered);
        }
    }

    /// Lets the members act once all peers have reported, or the wait has ended.
    pub(super) fn end_wait_if_due(&mut self, mesh: &Mesh, store: &mut Store, now: Nanos) {
        let Some(since) = self.asks_since.filter(|_| self.waits) else {
            return;
        };
        // The peers of a held shard have had no chance to report.
        let since = if mesh.links.is_held() { now } else { since };
        let is_late = now.since(since) >= PATIENCE_NANOS;
        self.asks_since = Some(since);
        let is_complete = self.missing.is_empty() && self.missing_nodes.is_empty();
        if is_complete || (is_late && !store.marks.is_copy()) {
            if self.is_logged {
                tracing::info!(
                    "shard {}: its members have rejoined their groups",
                    mesh.me.shard().0
                );
            }
            self.waits = false;
            store.marks.accept_files();
        } else if is_late && !self.is_logged {
            self.is_logged = true;
            let missing = &self.missing | &self.missing_nodes;
            let named: Vec<String> =
                missing.iter().take(NAMED_MAX).map(|peer| mesh.name_of(*peer)).collect();
            tracing::warn!(
                "shard {}: the data directory is a copy, and may be older than what this node has \
                 acknowledged; its members wait until all other nodes have confirmed that it is current. \
                 No response yet from: {}{}. Start those nodes; remove permanently lost ones with \
                 `forebay admin forget`; or, if this copy is the node's newest state, start it with \
                 --accept-copy",
                mesh.me.shard().0,
                named.join(", "),
                if missing.len() > NAMED_MAX { ", …" } else { "" },
            );
        }
    }
}
