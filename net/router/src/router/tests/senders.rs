//! Which requests carry their client's identity.

use forebay_core::message::{
    AdminReply, ArchivedAdminRequest, Envelope, ErrorCause, GrantsRequest, TABLES_LOADING,
};
use forebay_core::retry::{Absent, LeaderTerm};

use super::*;
use crate::admin::{AdminAnswer, AdminCommand};
use crate::frame;
use crate::rights::{Enforcement, Limit, Policy, RightsCommand};
use crate::router::refusal::RouterRefusal;

/// What the world's nodes know of identities.
#[derive(Default)]
pub(super) struct Guard {
    /// No write finds a leader. A Delete's stamp is still checked, as another partition's leader would.
    pub(super) is_electing: bool,
    /// The size of each lookup of a write's id. None finds its id.
    pub(super) lookups: Vec<usize>,
    policy: Policy,
    /// They report that they refuse applications.
    pub(super) are_cut_off: bool,
    /// Of each request that they have served: whether it had a tag.
    tagged: Vec<bool>,
    /// The ports of the shards that were reported as unreachable.
    pub(super) reported: Vec<u16>,
    /// Their peers reach those shards.
    pub(super) are_running: bool,
    /// The next Put crosses its shard's stop notice.
    pub(super) stops: bool,
    /// So many table requests meet a leader that is still loading.
    pub(super) loading: u32,
}

impl Guard {
    /// Returns whether the request is still to be served, and was not answered here.
    pub(super) fn pass(
        &mut self,
        frame: &Frame<'_>,
        envelope: &Envelope<'_>,
        out: &mut SendBuf,
    ) -> bool {
        let is_poll = frame.kind == Kind::Admin as u16;
        if is_poll
            && let Some(request) = frame.message::<ArchivedAdminRequest<'_>>()
            && let Ok(AdminCommand::Unreachable { shards, .. }) =
                serde_json::from_slice(&request.command)
        {
            self.reported.extend(shards.iter().map(|it| it.port()));
            let running = shards.into_iter().filter(|_| self.are_running).collect();
            let answer = &serde_json::to_vec(&AdminAnswer::Running(running)).unwrap();
            frame::append(out, frame.correlation, &AdminReply { answer });
            return false;
        }
        if is_poll
            && let Some(request) = frame.message::<ArchivedAdminRequest<'_>>()
            && let Ok(AdminCommand::Rights(RightsCommand::Report)) =
                serde_json::from_slice(&request.command)
        {
            let serves_millis = if self.are_cut_off { 0 } else { 10_000 };
            let report = Enforcement { serves_millis, ..Enforcement::default() };
            let answer = &AdminAnswer::Enforcement(report).to_json();
            frame::append(out, frame.correlation, &AdminReply { answer });
            return false;
        }
        if frame.kind == Kind::DescribeTable as u16 && self.loading > 0 {
            self.loading -= 1;
            let refusal = RouterRefusal::constant(ErrorCode::Overloaded, TABLES_LOADING);
            let error = (&refusal.reply(), ErrorCause::TablesLoading.into());
            frame::append_error(out, frame.correlation, error);
            return false;
        }
        if frame.kind == Kind::Put as u16 && std::mem::take(&mut self.stops) {
            frame::append(out, 0, &RouterRefusal::constant(ErrorCode::ShuttingDown, "").reply());
            return false;
        }
        let is_unstamped_delete = frame.kind == Kind::Delete as u16 && envelope.stamp.is_none();
        if self.is_electing && (frame.kind == Kind::Put as u16 || is_unstamped_delete) {
            let refusal = RouterRefusal::constant(ErrorCode::NotLeader, "").retry_after(20 * MILLI);
            frame::append(out, frame.correlation, &refusal.reply());
            return false;
        }
        if envelope.stamp.is_some_and(|it| it.term == LeaderTerm::NONE) {
            self.lookups.push(frame.payload.len());
            let term = LeaderTerm { epoch: 1, ..LeaderTerm::NONE };
            let envelope =
                Envelope { absent: Some(Absent { term, complete_nanos: 0 }), ..Envelope::EMPTY };
            let (kind, correlation) = (Kind::WriteReply as u16, frame.correlation);
            frame::append_payload(
                out,
                frame::Header { kind, version: 1, correlation },
                &envelope,
                |_| {},
            );
            return false;
        }
        if is_poll {
            let answer = &serde_json::to_vec(&AdminAnswer::Rights(self.policy.clone())).unwrap();
            frame::append(out, frame.correlation, &AdminReply { answer });
            return false;
        }
        self.tagged.push(envelope.tag.is_some());
        true
    }
}

#[test]
fn only_a_client_that_is_known_to_be_unrestricted_goes_without_tags() {
    let mut world = World::new(1, 3, 4, None);
    world.router.identify(world.client, Sender::new("client.app", None));
    let items = Vec::from_iter((0..20).map(|id| item(&format!("k{id}"), id).to_bytes().unwrap()));
    let write = |world: &mut World, id| {
        let operations =
            items.iter().map(|bytes| BatchOperation { delete: false, bytes }).collect();
        world.ask(id, &BatchWriteRequest { table: TABLE, epoch: 0, operations });
        world.run_until_answered([id]);
        assert_eq!(world.replies[&id].code(), None);
        std::mem::take(&mut world.guard.tagged)
    };
    let publish = |world: &mut World, revision, limit: Option<Limit>| {
        let certificates = limit.map(|it| ("client.app".to_owned(), it)).into_iter().collect();
        world.guard.policy = Policy { revision, certificates, ..Policy::default() };
    };
    publish(&mut world, 1, None);
    assert_eq!(write(&mut world, 2), [true; 4], "the policy is not known");
    world.run_for(300 * MILLI);
    assert_eq!(write(&mut world, 3), [false; 4]);
    world.run_for(60_000 * MILLI);
    assert_eq!(write(&mut world, 6), [true; 4], "the shards learn that it is in use");
    publish(&mut world, 2, Some(Limit::Restricted(Default::default())));
    world.run_for(1100 * MILLI);
    assert_eq!(write(&mut world, 4), [true; 4]);

    world.ask(5, &GrantsRequest { server: 1, nodes: 0, grants: Vec::new(), crowded: Vec::new() });
    world.run_until_answered([5]);
    assert_eq!(world.replies[&5].code(), Some(ErrorCode::UnknownKind));
    publish(&mut world, 3, Some(Limit::Revoked));
    world.run_for(1100 * MILLI);
    assert!(!world.is_open(world.client));
}
