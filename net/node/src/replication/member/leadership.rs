//! Leader transfers.

use forebay_core::liveness::Peer;
use forebay_core::paxos::{At, Configuration, Member as ConfiguredMember, NotBegun, NotProposed};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Store};

use super::{A_MEMBER, Members};
use crate::cluster::{MEMBERS_WANTED, Rejected};
use crate::replication::Condition;

impl Members {
    /// Transfers the group's leadership to the member on shard `to`.
    ///
    /// # Errors
    /// The reason, for operators.
    pub fn hand_over(
        &mut self,
        store: &mut Store,
        ordinal: GroupOrdinal,
        to: Peer,
        now: Nanos,
    ) -> Result<(), Rejected> {
        let routers = self.reachability.failing_routers(to);
        if routers > self.reachability.failing_routers(self.liveness.me()) {
            let known = self.get(ordinal).replica.configuration();
            // A move cannot end until its old replica has stopped leading.
            if known.is_some_and(|it| it.configuration.votes() > MEMBERS_WANTED) {
                self.hand_over_to(store, ordinal, now, |other| other.peer != to);
            }
            return Err(format!("{routers} routers cannot connect to shard {}", to.0).into());
        }
        match self.hand_over_to(store, ordinal, now, |other| other.peer == to) {
            Some(begun) => begun.map_err(|error| Rejected {
                message: error.to_string(),
                is_temporary: error == NotProposed::NotLeading.into(),
            }),
            None => Err(format!("shard {} holds no member of the group", to.0).into()),
        }
    }

    /// Transfers the group's leadership as the system group has ordered, unless the shard `to` is slow or stalled. That
    /// shard may lead few groups only because it has given them up.
    pub fn hand_over_if_current(
        &mut self,
        store: &mut Store,
        ordinal: GroupOrdinal,
        to: Peer,
        now: Nanos,
    ) {
        let known = self.get(ordinal).replica.configuration();
        // A transfer that cannot start now is ordered again.
        if self.condition(to, now) == Condition::Current {
            let _ = self.hand_over(store, ordinal, to, now);
        } else if known.is_some_and(|it| it.configuration.votes() > MEMBERS_WANTED) {
            // A move cannot end until its old replica has stopped leading.
            self.hand_over_to(store, ordinal, now, |other| other.peer != to);
        }
    }

    /// Transfers the leadership of every group to a live member, so that no group waits for a lease to expire.
    /// Returns how many groups this shard still leads.
    pub fn hand_over_all(&mut self, store: &mut Store, now: Nanos) -> usize {
        let mut led = 0;
        for index in 0..self.list.len() {
            let Some(member) = self.list[index].as_deref().filter(|member| member.serves) else {
                continue;
            };
            let me = member.id;
            // A failed transfer is retried in the next turn.
            self.hand_over_to(store, GroupOrdinal(index as u32), now, |other| other.id != me);
            led += usize::from(self.list[index].as_ref().is_some_and(|member| member.serves));
        }
        led
    }

    /// Transfers leadership to the first able member that `may` selects. The error is the last candidate's.
    /// None if there is no candidate.
    fn hand_over_to(
        &mut self,
        store: &mut Store,
        ordinal: GroupOrdinal,
        now: Nanos,
        may: impl Fn(&ConfiguredMember) -> bool,
    ) -> Option<Result<(), NotBegun>> {
        let known = self.get(ordinal).replica.configuration().map(|known| known.configuration);
        let members = known.iter().flat_map(Configuration::members);
        let mut candidates = Vec::from_iter(members.filter(|other| may(other)));
        candidates.sort_by_key(|it| {
            (self.condition(it.peer, now), self.reachability.failing_routers(it.peer))
        });
        let Members { liveness, list, effects, .. } = self;
        let replica = &mut list[ordinal.0 as usize].as_deref_mut().expect(A_MEMBER).replica;
        let at = At { now, liveness, random: 0 };
        let mut begun = None;
        for other in candidates {
            begun = Some(replica.hand_over(other.id, at, effects));
            if begun == Some(Ok(())) {
                break;
            }
        }
        self.carry_out(store, ordinal);
        begun
    }
}
