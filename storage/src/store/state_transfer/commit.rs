//! The commit of a received snapshot: one checkpoint adopts the new tree and frees the old one.
//!
//! [`super::install`] builds the tree. Until the checkpoint's superblock is durable, the member keeps its old state,
//! in memory and after a crash.

use forebay_core::ids::Ballot;
use forebay_core::message::peer::SnapshotHead;
use forebay_core::paxos::MemberRole;
use forebay_core::planted::{self, Bug};

use super::install::Installed;
use super::{Install, InstallPhase, SnapshotReceiver};
use crate::store::catalog::{CatalogEntry, CatalogMember};
use crate::store::groups::GroupState;
use crate::store::{
    CatchUp, Checkpointer, GroupOrdinal, Groups, Memtable, PageStore, Repair, ReplicaDictionaries,
    Reports,
};

/// Pages adopted or freed in one turn of the checkpoint.
const COMMIT_PAGES: usize = 2048;

impl SnapshotReceiver {
    /// Whether a checkpoint contains the snapshot already, or is about to: a log replica must not move
    /// the begin of its log now.
    #[must_use]
    pub fn is_committing(&self, group: GroupOrdinal) -> bool {
        let install = self.install_of(group);
        let late = |stage: &InstallPhase| {
            matches!(stage, InstallPhase::Committing { .. } | InstallPhase::Durable)
        };
        install.is_some_and(|install| late(&install.stage))
    }

    /// A checkpoint begins: if an install is ready, and still of use, it is part of it.
    pub(in crate::store) fn freeze_install(
        &mut self,
        groups: &mut Groups,
        pages: &mut PageStore,
        checkpointer: &mut Checkpointer,
    ) {
        let Some(install) = self.install.as_deref() else { return };
        let (group, slot) = (install.group, install.head.slot);
        // **Rule (both or neither).** This checkpoint has the division, the next one the snapshot.
        let is_dividing = groups.is_splitting(group) && !planted::has(Bug::DropHalf);
        if !matches!(install.stage, InstallPhase::Ready) || is_dividing {
            return;
        }
        if let Err(error) = self.check_use(group, slot, groups) {
            return self.give_up(error, pages);
        }
        if groups.get(group).tree != install.old {
            return self.begin_listing(groups);
        }
        let state = groups.get_mut(group);
        state.has_reserved |= install.has_reserved;
        let member = state.member.as_deref().expect("it is of use");
        let (frozen, known) = (&member.frozen, member.chosen >= slot);
        let at = install.head.configuration;
        let chosen = frozen.chosen.max(slot);
        let own = if chosen == frozen.chosen { frozen.chosen_origin } else { Ballot(0) };
        let told = install.head.origin.hearsay();
        let catalog = CatalogMember {
            id: member.id,
            role: MemberRole::Storage,
            chosen_origin: if chosen == slot && own == Ballot(0) { told } else { own },
            trimmed_slot: if known { frozen.trimmed } else { slot },
            last_slot: frozen.last.max(slot),
            created_lsn: member.created_lsn,
            configurations: if known { member.configurations_until(chosen) } else { vec![at] },
            lost: false,
            has_reserved: state.has_reserved,
        };
        let install = self.install.as_deref_mut().expect("just looked");
        (install.catalog, install.chosen) = (Some(catalog), chosen);
        install.stage = InstallPhase::Committing { adopted: 0, freed: 0 };
        let Some(lineage) = install.lineage.clone() else { return };
        // **Rule (every path).** In the same superblock as the snapshot.
        let children = groups.create_missed_children(group, &lineage, slot);
        for child in &children {
            let state = groups.get_mut(*child);
            state.changed = false;
            state.frozen_lineage.clone_from(&state.lineage);
            state.member.as_deref_mut().expect("it is a member").freeze();
            checkpointer.merger.include(*child);
        }
        self.install.as_deref_mut().expect("just looked").children = children;
    }

    /// Whether the checkpoint under way commits an install of this group.
    pub(in crate::store) fn commits_install(&self, group: GroupOrdinal) -> bool {
        let commits = |install: &Install| matches!(install.stage, InstallPhase::Committing { .. });
        self.install_of(group).is_some_and(commits)
    }

    /// Whether an install has created members that are not announced yet, and this is one of them or their parent.
    pub(in crate::store) fn has_birth_pending(&self, group: GroupOrdinal) -> bool {
        self.install.as_deref().is_some_and(|install| {
            install.children.iter().any(|child| [*child, install.group].contains(&group))
        })
    }

    /// Whether the checkpoint under way commits an install.
    pub(in crate::store) fn commits_any_install(&self) -> bool {
        self.install.as_deref().is_some_and(|install| self.commits_install(install.group))
    }

    /// Makes a few pages of the new tree, and of the old one, those of this checkpoint, or not; true
    /// when that is done.
    pub(in crate::store) fn commit_slice(&mut self, pages: &mut PageStore) -> bool {
        let install = self.install.as_deref_mut().expect("it commits");
        let InstallPhase::Committing { adopted, freed } = &mut install.stage else {
            unreachable!("it commits")
        };
        let mut left = COMMIT_PAGES;
        while left > 0
            && let Some((id, blocks)) = install.pages.get(*adopted).copied()
        {
            pages.space_mut().adopt(id, blocks);
            *adopted += 1;
            left -= 1;
        }
        while left > 0
            && let Some((id, blocks)) = install.old_pages.get(*freed).copied()
        {
            // They stay readable, and are read, until the superblock is durable.
            pages.space_mut().free(id, blocks);
            *freed += 1;
            left -= 1;
        }
        (*adopted, *freed) == (install.pages.len(), install.old_pages.len())
    }

    /// What the catalog says of a group whose install is committed.
    pub(in crate::store) fn installed_entry(&self, state: &GroupState) -> CatalogEntry {
        let install = self.install.as_deref().expect("it commits");
        let member = state.member.as_deref().expect("a member gets snapshots");
        CatalogEntry {
            members: 0,
            ballot: member.frozen.promised,
            chosen_slot: install.chosen,
            applied_slot: install.head.slot,
            tree: install.tree,
            member: install.catalog.clone(),
            lineage: install.lineage.as_deref().cloned(),
            payload: state.payload.clone(),
        }
    }

    /// The dictionaries of the group's new tree, if the checkpoint under way commits one.
    pub(in crate::store) fn installed_dictionaries(
        &self,
        group: GroupOrdinal,
    ) -> Option<&ReplicaDictionaries> {
        self.install_of(group).filter(|_| self.commits_install(group)).map(|it| &it.dictionaries)
    }

    /// The superblock is durable, and with it the install of this group.
    pub(in crate::store) fn install_durable(
        &mut self,
        group: GroupOrdinal,
        groups: &mut Groups,
        pages: &mut PageStore,
    ) {
        let install = self.install.as_deref_mut().expect("it was committed");
        install.stage = InstallPhase::Durable;
        self.installed += 1;
        let state = groups.get_mut(group);
        state.in_catalog = true;
        (state.checkpoint_slot, state.checkpoint_origin) = (install.head.slot, install.head.origin);
        state.checkpoint_tree = install.tree;
        state.checkpoint_lineage.clone_from(&install.lineage);
        if state.dropped {
            self.drop_install_of(group, groups, pages);
        }
    }

    /// Makes a durable snapshot the member's state. Also returns the members of the splits that it passed.
    pub(in crate::store) fn take_snapshot(
        &mut self,
        groups: &mut Groups,
        memtable: &mut Memtable,
        pages: &mut PageStore,
        catch_up: &mut CatchUp,
        repair: &mut Repair,
        reports: &mut Reports,
    ) -> Option<(Installed, Vec<GroupOrdinal>)> {
        let install = self.install.take()?;
        let Install { group, head, tree, dictionaries, lineage, children, .. } = *install;
        groups.forget_digest(group, reports);
        let SnapshotHead { slot, origin, configuration, .. } = head;
        let state = groups.get_mut(group);
        (state.tree, state.frozen_slot, state.changed) = (tree, slot, true);
        state.dictionaries = dictionaries;
        let member = state.member.as_deref_mut().expect("a member gets snapshots");
        let before = member.history_bytes();
        let replaced = std::mem::take(&mut member.stopped);
        let was_demoted_for_damage = !member.keeps_state() && member.is_damaged();
        let overtaken = member.keeps_state() && member.applied() >= slot && !replaced;
        let known = replaced && member.applied() == slot;
        let mut gone = Vec::new();
        if !overtaken {
            if member.chosen < slot {
                gone = member.begin_after(slot, configuration);
            }
            member.role = MemberRole::Storage;
            member.set_applied(slot);
            member.hear_origin(slot, origin);
        }
        let behind = member.applied() < member.released();
        if !overtaken {
            memtable.drop_entries(group, groups);
            groups.get_mut(group).lineage = lineage;
        }
        memtable.discard_passed(&gone, pages);
        groups.history_changed(group, before);
        if behind {
            catch_up.add(group);
        }
        if overtaken || known {
            reports.note_checkpointed(group, slot);
        }
        if replaced || was_demoted_for_damage {
            repair.repaired(group, groups);
        }
        Some((Installed { group, slot, origin, configuration }, children))
    }
}
