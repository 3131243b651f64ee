//! Requests about [change feeds](crate::changes::feed), from a pump to a shard. They need a node's or an operator's certificate.

use rkyv::{Archive, Deserialize, Serialize};

use super::SurveyScope;
use crate::changes::feed::FeedStatus;

/// The reply is a [`FeedReply`]. Every request may be repeated without harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum FeedRequest {
    /// Lists the table partitions that this shard leads. It fails if they do not fit in a frame.
    List,
    /// Reads consecutive applied records (**Rule (applied records)**). Any storage replica serves it. The reply has at
    /// least one record if the replica has the first, and none if that is trimmed or not applied yet.
    Read {
        /// The partition's group.
        group: u64,
        /// The first position.
        position: u64,
        /// The reply ends with the record that reaches this size; at most 1 MiB.
        bytes_max: u32,
    },
    /// Logs a record. Only the leader serves it, and responds when the record is applied.
    ///
    /// The error is [`ErrorCode::ConditionFailed`](super::ErrorCode::ConditionFailed) if the command does not fit the
    /// feed's state, or the incarnation is another run's (**Rule (cursors)**). List again then.
    Command {
        /// The partition's group.
        group: u64,
        /// The run's; for [`FeedCommand::Begin`], a new random one.
        incarnation: u64,
        /// What to log.
        command: FeedCommand,
    },
    /// One page of a [`FeedRequest::List`]; see [`list_feeds`](super::list_feeds).
    ListFrom {
        /// The lowest group id of the page.
        from: u64,
    },
    /// One page of a narrower list; see [`survey_feeds`](super::survey_feeds).
    Survey {
        /// Which partitions.
        scope: SurveyScope,
        /// The lowest group id of the page.
        from: u64,
    },
}

/// See [`FeedRequest::Command`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum FeedCommand {
    /// Begins a run, if there is none or it is [finished](FeedStatus::is_finished).
    Begin {
        /// The backlog at which the leader stops the feed.
        budget_bytes: u64,
    },
    /// Copies the next slice of the base, of up to about 64 KiB. The caller sets the pace.
    Copy,
    /// Marks the time of a running feed, with the digest of the leader's newest checkpoint if it has one.
    Tick,
    /// Moves the cursor, and trims some rows. Repeat it while [more are due](FeedStatus::is_trim_due).
    Advance {
        /// The consumer has stored the records up to this position durably.
        position: u64,
    },
    /// Ends the run.
    Stop {
        /// The undelivered records are not wanted.
        discard: bool,
    },
    /// Like [`FeedCommand::Tick`], and raises the partition's clock. The record is an ordinary tick.
    Raise {
        /// The record's timestamp is at least this.
        time_micros: u64,
    },
    /// Logs nothing. The reply has the next record of the run's [unlogged base](crate::changes::feed::UnloggedBase),
    /// or no record if the pump must ask again. It needs cluster version 18, like the next command. A repetition fails.
    ReadBase {
        /// Of the base's last record that the pump has received; 0 begins the base.
        hash: u64,
    },
    /// Completes the run's base, because the archive has stored all records of the unlogged one.
    CompleteBase {
        /// Of the last of those records.
        hash: u64,
    },
}

/// The reply to every [`FeedRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FeedReply {
    /// The shard's [time](crate::clock), in microseconds since 1970: for timestamps after a command, otherwise for expiry.
    pub now_micros: u64,
    /// Of a list, all partitions; of a command, its partition after the command.
    pub partitions: Vec<PartitionFeed>,
    /// Of a read, also of a base: [`Records`](crate::changes::feed::Records). Of a list: where the next page starts, if one follows, as a
    /// little-endian u64. Of a survey: its [`Survey`](super::Survey), in JSON.
    pub records: Vec<u8>,
}

impl FeedReply {
    /// Reads a frame's payload, like [`ChangeReply::decode`](super::ChangeReply::decode).
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<FeedReply> {
        rkyv::from_bytes::<_, rkyv::rancor::Failure>(payload).ok()
    }
}

/// A partition, as its leader reports it to a pump.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PartitionFeed {
    /// Its table's id.
    pub table: u64,
    /// Its table's name.
    pub table_name: String,
    /// Its group.
    pub group: u64,
    /// The native addresses of the group's other storage replicas.
    pub replicas: Vec<core::net::SocketAddr>,
    /// None if it never had a feed.
    pub feed: Option<FeedStatus>,
}
