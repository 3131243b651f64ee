//! The text forms of the Streams API: stream ARNs, shard ids, sequence numbers and shard iterators.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use forebay_core::derived::stream::ShardId;
use forebay_core::table::{StreamView, from_json, to_json, validate_table_name};
use serde::{Deserialize, Serialize};

use super::names::name_in_arn;
use super::stream_table::StreamClock;
use crate::error::{Error, Result};
use crate::json::Params;

/// Added to a timestamp, so that every sequence number has DynamoDB's minimum of 21 digits, and no leading zero.
const SEQUENCE_BASE: u128 = 10_u128.pow(20);

/// The parts of a stream's ARN.
#[derive(Clone, Debug, Default)]
pub(super) struct StreamName {
    pub(super) table: String,
    pub(super) label: String,
}

impl StreamName {
    /// Its place in ListStreams, which puts a table's newest stream first.
    pub(super) fn order(&self) -> (&str, std::cmp::Reverse<&str>) {
        (&self.table, std::cmp::Reverse(&self.label))
    }

    /// Reads an optional ARN.
    pub(super) fn read(params: &mut Params<'_>, parameter: &str) -> Result<Option<StreamName>> {
        let Some(arn) = params.sized_text(parameter, 37..=1024)? else { return Ok(None) };
        match name_in_arn(&arn).and_then(|path| path.split_once("/stream/")) {
            Some((table, label)) if validate_table_name(table).is_ok() => Ok(Some(StreamName {
                table: params.namespace.qualify(table),
                label: label.to_owned(),
            })),
            _ => Err(invalid(params, parameter)),
        }
    }
}

/// Violated constraints are reported first.
fn invalid(params: &Params<'_>, parameter: &str) -> Error {
    let violations = params.check_constraints().err();
    violations.unwrap_or_else(|| Error::validation(format!("Invalid {parameter}")))
}

/// As in DynamoDB, the middle part is the shard's creation time in milliseconds. The Kinesis adapter reads it.
pub(super) fn shard_name(ShardId { opened_micros, group }: ShardId) -> String {
    format!("shardId-{:020}-{:03}{group:05x}", opened_micros / 1000, opened_micros % 1000)
}

fn parse_shard_name(name: &str) -> Option<ShardId> {
    let (millis, rest) = name.strip_prefix("shardId-")?.split_once('-')?;
    let (micros, group) = rest.split_at_checked(3)?;
    let opened_micros = format!("{millis}{micros}").parse().ok()?;
    Some(ShardId { opened_micros, group: u64::from_str_radix(group, 16).ok()? })
}

/// For a name that Forebay never gives: an id that no shard has, and that sorts about where the name does.
fn unknown_shard(name: &str) -> ShardId {
    let millis = name.strip_prefix("shardId-").and_then(|it| it.split_once('-')?.0.parse().ok());
    let millis: u64 = millis.unwrap_or(if name < "shardId-0" { 0 } else { u64::MAX });
    ShardId { opened_micros: millis.saturating_mul(1000), group: u64::MAX }
}

/// Reads an optional shard id.
pub(super) fn read_shard_id(params: &mut Params<'_>, parameter: &str) -> Result<Option<ShardId>> {
    let Some(name) = params.sized_text(parameter, 28..=65)? else { return Ok(None) };
    Ok(Some(parse_shard_name(&name).unwrap_or_else(|| unknown_shard(&name))))
}

pub(super) fn sequence_number(time_micros: u64) -> String {
    (SEQUENCE_BASE + u128::from(time_micros)).to_string()
}

/// Reads an optional `SequenceNumber`, and returns its timestamp.
pub(super) fn read_sequence_number(params: &mut Params<'_>) -> Result<Option<u64>> {
    let Some(text) = params.sized_text("SequenceNumber", 21..=40)? else { return Ok(None) };
    let time = text.parse::<u128>().ok().map(|number| number.saturating_sub(SEQUENCE_BASE));
    let time = time.and_then(|time| u64::try_from(time).ok());
    time.map(Some).ok_or_else(|| invalid(params, "SequenceNumber"))
}

/// A position in a shard. It is not signed and grants nothing: GetRecords checks the caller's right to `table`, and
/// reads only that table's streams.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ShardIterator {
    pub(super) table: String,
    /// The ids of the table and its stream table. A table that was created again has others.
    pub(super) table_ids: [u64; 2],
    pub(super) view: StreamView,
    pub(super) shard: ShardId,
    /// Set if the shard was closed when GetShardIterator ran.
    pub(super) closed_micros: Option<u64>,
    /// The timestamp to continue after. None starts at the oldest record that has not expired.
    pub(super) after_micros: Option<u64>,
    pub(super) issued_micros: u64,
    /// The consumer has seen a record at `after_micros`, so the shard must have it (**Rule (fork)**).
    #[serde(default)]
    pub(super) is_at_record: bool,
    #[serde(default)]
    pub(super) clock: StreamClock,
}

impl ShardIterator {
    pub(super) fn encode(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(to_json(self))
    }

    /// Reads the required `ShardIterator`.
    pub(super) fn read(params: &mut Params<'_>) -> Result<ShardIterator> {
        let text = params.require("ShardIterator").sized_text("ShardIterator", 1..=2048)?;
        text.and_then(|text| BASE64_URL_SAFE_NO_PAD.decode(&*text).ok())
            .and_then(|json| from_json::<ShardIterator>(&json))
            .filter(|iterator| validate_table_name(&iterator.table).is_ok())
            .ok_or_else(|| invalid(params, "ShardIterator"))
    }
}
