//! Which requests carry their client's identity.

use forebay_core::message::compat::{STAMPED, TABLES_LOADING, TAGGED};
use forebay_core::message::{AdminReply, ArchivedAdminRequest, GrantsRequest};
use forebay_core::retry::{Absent, LeaderTerm, Stamp};

use super::*;
use crate::admin::{AdminAnswer, AdminCommand};
use crate::frame;
use crate::rights::{Limit, Policy};
use crate::router::refusal::Refusal;

/// What the world's nodes know of identities.
#[derive(Default)]
pub(super) struct Guard {
    /// Otherwise the shards refuse stamped writes, as before cluster version 16.
    pub(super) knows_stamps: bool,
    /// No write finds a leader. A Delete's stamp is still checked, as another partition's leader would.
    pub(super) is_electing: bool,
    /// The size of each lookup of a write's id. None finds its id.
    pub(super) lookups: Vec<usize>,
    /// None: they are of an earlier release.
    policy: Option<Policy>,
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
    /// The request without its tag, unless it is answered here.
    pub(super) fn pass<'a>(&mut self, frame: &Frame<'a>, out: &mut SendBuf) -> Option<Frame<'a>> {
        let (is_tagged, is_poll) =
            (frame.message_version >= TAGGED, frame.kind == Kind::Admin as u16);
        if is_poll
            && let Some(request) = frame.message::<ArchivedAdminRequest<'_>>()
            && let Ok(AdminCommand::Unreachable { shards, .. }) =
                serde_json::from_slice(&request.command)
        {
            self.reported.extend(shards.iter().map(|it| it.port()));
            let running = shards.into_iter().filter(|_| self.are_running).collect();
            let answer = &serde_json::to_vec(&AdminAnswer::Running(running)).unwrap();
            frame::append(out, frame.correlation, &AdminReply { answer });
            return None;
        }
        if frame.kind == Kind::DescribeTable as u16 && self.loading > 0 {
            self.loading -= 1;
            let refusal = Refusal::constant(ErrorCode::Overloaded, TABLES_LOADING);
            frame::append(out, frame.correlation, &refusal.reply());
            return None;
        }
        if frame.kind == Kind::Put as u16 && std::mem::take(&mut self.stops) {
            frame::append(out, 0, &Refusal::constant(ErrorCode::ShuttingDown, "").reply());
            return None;
        }
        let is_unstamped_delete =
            frame.kind == Kind::Delete as u16 && frame.message_version & STAMPED == 0;
        if self.is_electing && (frame.kind == Kind::Put as u16 || is_unstamped_delete) {
            let refusal = Refusal::constant(ErrorCode::NotLeader, "").retry_after(20 * MILLI);
            frame::append(out, frame.correlation, &refusal.reply());
            return None;
        }
        if frame.message_version & STAMPED != 0 && !self.knows_stamps {
            frame::append(
                out,
                frame.correlation,
                &Refusal::constant(ErrorCode::UnsupportedVersion, "").reply(),
            );
            return None;
        }
        if frame.message_version & STAMPED != 0
            && Stamp::from_bytes(frame.payload.first_chunk().unwrap()).term == LeaderTerm::NONE
        {
            self.lookups.push(frame.payload.len());
            let (start, term) = (frame::begin(out), LeaderTerm { epoch: 1, ..LeaderTerm::NONE });
            out.extend_from_slice(&Absent { term, complete_nanos: 0 }.to_bytes());
            frame::seal(out, start, Kind::WriteReply as u16, STAMPED, frame.correlation);
            return None;
        }
        match &self.policy {
            None if is_tagged || is_poll => {
                frame::append(
                    out,
                    frame.correlation,
                    &Refusal::constant(ErrorCode::UnsupportedVersion, "").reply(),
                );
            }
            Some(policy) if is_poll => {
                let answer = &serde_json::to_vec(&AdminAnswer::Rights(policy.clone())).unwrap();
                frame::append(out, frame.correlation, &AdminReply { answer });
            }
            _ => {
                self.tagged.push(is_tagged);
                let length = frame.payload.last_chunk().filter(|_| is_tagged);
                let tag_bytes = length.map_or(0, |it| 2 + usize::from(u16::from_le_bytes(*it)));
                let payload = &frame.payload[..frame.payload.len() - tag_bytes];
                return Some(Frame {
                    payload,
                    message_version: frame.message_version & !TAGGED,
                    ..*frame
                });
            }
        }
        None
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
        world.guard.policy = Some(Policy { revision, certificates });
    };
    assert_eq!(
        write(&mut world, 1),
        [false; 4],
        "older nodes get each part again, without its tag"
    );
    world.run_for(2000 * MILLI);
    publish(&mut world, 1, None);
    assert_eq!(write(&mut world, 2), [true; 4], "the policy is not known");
    world.run_for(300 * MILLI);
    assert_eq!(write(&mut world, 3), [false; 4]);
    publish(&mut world, 2, Some(Limit::Restricted(Default::default())));
    world.run_for(1100 * MILLI);
    assert_eq!(write(&mut world, 4), [true; 4]);

    world.guard.policy = None;
    for id in [6, 7] {
        let operations = vec![BatchOperation { delete: false, bytes: &items[0] }];
        world.ask(id, &BatchWriteRequest { table: TABLE, epoch: 0, operations });
        world.run_until_answered([id]);
        assert!(world.guard.tagged.is_empty(), "no node's response lifts a restriction");
    }

    world.ask(5, &GrantsRequest { server: 1, nodes: 0, grants: Vec::new(), crowded: Vec::new() });
    world.run_until_answered([5]);
    assert_eq!(world.replies[&5].code(), Some(ErrorCode::UnknownKind));
    publish(&mut world, 3, Some(Limit::Revoked));
    world.run_for(1100 * MILLI);
    assert!(!world.is_open(world.client));
}
