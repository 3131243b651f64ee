//! Lists a stream's shards, and reads them.

use std::time::Duration;

use forebay_core::derived::stream::RETENTION_MICROS_MIN;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::elements;
use super::endpoint::{Endpoint, Sent};

/// DynamoDB throttles a shard that is polled much more often.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// In one response of DescribeStream. DynamoDB serves ten a second.
pub(crate) const PAGE_SHARDS: usize = 100;
pub(crate) const PAGE_RECORDS_MAX: usize = 1000;
/// A stream keeps its records for 24 hours. The rest is a margin for clocks.
pub(crate) const RETAINED_SECONDS: u64 = 23 * 3600;

/// Forebay and the emulators have no account, and no empty pages before a shard's end. Unlike the host, the ARN also
/// shows DynamoDB behind a proxy.
pub(crate) fn is_of_aws(arn: &str) -> bool {
    !arn.contains(":000000000000:")
}

/// How long a stream certainly keeps its records. No API reports the retention, and Forebay's may be short.
pub(crate) fn retained_seconds(arn: &str) -> u64 {
    if is_of_aws(arn) { RETAINED_SECONDS } else { RETENTION_MICROS_MIN / 1_000_000 }
}

/// A shard in DescribeStream's response.
#[derive(Clone, Default)]
pub(crate) struct Listed {
    pub(crate) id: String,
    pub(crate) parent: Option<String>,
    pub(crate) is_closed: bool,
    /// Its `StartingSequenceNumber`.
    pub(crate) first: Option<String>,
}

/// The pages of DescribeStream so far.
#[derive(Default)]
pub(crate) struct Listing {
    pub(crate) shards: Vec<Listed>,
    /// The stream's.
    pub(crate) status: String,
    /// The next request's other parameters.
    request: Value,
}

/// How far a shard has been read.
#[derive(Clone, Copy)]
pub(crate) struct Position<'a> {
    pub(crate) shard: &'a str,
    pub(crate) iterator: Option<&'a str>,
    /// The last record's sequence number. With neither, the read starts at the oldest record.
    pub(crate) after: Option<&'a str>,
}

/// GetRecords' response.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Page<R> {
    pub(crate) records: Vec<R>,
    /// None at the shard's end.
    pub(crate) next_shard_iterator: Option<String>,
    #[serde(skip)]
    pub(crate) bytes: usize,
    /// The position's iterator had expired, and was replaced.
    #[serde(skip)]
    pub(crate) has_expired: bool,
}

/// The labels of a table's readable streams. A label is a time, and sorts as one.
pub(crate) async fn stream_labels(endpoint: &Endpoint, table: &str) -> Sent<Vec<String>> {
    let (mut request, mut labels) = (json!({ "TableName": table }), Vec::new());
    loop {
        let page = endpoint.ask("ListStreams", &request).await?;
        labels.extend(
            elements(&page["Streams"])
                .filter_map(|it| Some(it["StreamLabel"].as_str()?.to_owned())),
        );
        let Some(last) = page["LastEvaluatedStreamArn"].as_str() else { return Ok(labels) };
        request["ExclusiveStartStreamArn"] = json!(last);
    }
}

/// One stream of a table.
#[derive(Clone, Copy)]
pub(crate) struct Stream<'a> {
    pub(crate) endpoint: &'a Endpoint,
    pub(crate) arn: &'a str,
}

impl Stream<'_> {
    /// Adds a page, and returns whether that was the last.
    pub(crate) async fn list_page(self, listing: &mut Listing) -> Sent<bool> {
        listing.request["StreamArn"] = json!(self.arn);
        let page =
            &self.endpoint.ask("DescribeStream", &listing.request).await?["StreamDescription"];
        // Readers take a shard that a listing lacks for expired.
        if !page.is_object() {
            return Err(self.endpoint.malformed("DescribeStream has returned no description"));
        }
        listing.shards.extend(elements(&page["Shards"]).map(|shard| Listed {
            id: shard["ShardId"].as_str().unwrap_or_default().to_owned(),
            parent: shard["ParentShardId"].as_str().map(str::to_owned),
            is_closed: shard["SequenceNumberRange"]["EndingSequenceNumber"].is_string(),
            first:
                shard["SequenceNumberRange"]["StartingSequenceNumber"].as_str().map(str::to_owned),
        }));
        listing.status = page["StreamStatus"].as_str().unwrap_or_default().to_owned();
        listing.request["ExclusiveStartShardId"] = page["LastEvaluatedShardId"].clone();
        Ok(!page["LastEvaluatedShardId"].is_string())
    }

    pub(crate) async fn list(self) -> Sent<Listing> {
        let mut listing = Listing::default();
        while !self.list_page(&mut listing).await? {}
        Ok(listing)
    }

    /// The shards that continue this one so far. Only a listing finds a late one, or any if the server has no filter.
    pub(crate) async fn children(self, parent: &str) -> Sent<Vec<Listed>> {
        let request = json!({ "ShardFilter": { "Type": "CHILD_SHARDS", "ShardId": parent } });
        let mut listing = Listing { request, ..Listing::default() };
        match self.list_page(&mut listing).await {
            Err(error) if error.kind != "Validation" && !error.is_gap() => return Err(error),
            _ => listing.shards.retain(|it| it.parent.as_deref() == Some(parent)),
        }
        Ok(listing.shards)
    }

    /// An iterator at the shard's present end. Forebay first delivers all acknowledged writes to the stream.
    pub(crate) async fn latest(self, shard: &str) -> Sent<String> {
        self.iterator(shard, json!({ "ShardIteratorType": "LATEST" })).await
    }

    /// The time of the shard's last expired record in microseconds, or 0, and an iterator just after that record. None
    /// from a server that does not report it, such as DynamoDB.
    pub(crate) async fn after_expired(self, shard: &str) -> Sent<Option<(u64, String)>> {
        let request = json!({ "StreamArn": self.arn, "ShardId": shard, "ShardIteratorType": "TRIM_HORIZON", "ReturnLastExpired": true });
        let response = match self.endpoint.ask("GetShardIterator", &request).await {
            Err(error) if error.kind == "Validation" => return Ok(None),
            response => response?,
        };
        let iterator = response["ShardIterator"].as_str().map(str::to_owned);
        Ok(response["LastExpiredMicros"].as_u64().zip(iterator))
    }

    /// Whether the shard still has all records from this sequence number on.
    pub(crate) async fn reaches_back(self, shard: &str, number: &str) -> Sent<bool> {
        match self.iterator_at(shard, number).await {
            Err(error) if !error.is_gap() => Err(error),
            found => Ok(found.is_ok()),
        }
    }

    /// Whether the server reports that the record with this sequence number has expired. A missing shard does not show
    /// that, because a server may fail to find one by chance.
    pub(crate) async fn has_trimmed(self, shard: &str, number: &str) -> Sent<bool> {
        match self.iterator_at(shard, number).await {
            Err(error) if !error.is_gap() => Err(error),
            found => Ok(found.is_err_and(|error| error.kind == "TrimmedDataAccess")),
        }
    }

    async fn iterator_at(self, shard: &str, number: &str) -> Sent<String> {
        let request =
            json!({ "ShardIteratorType": "AT_SEQUENCE_NUMBER", "SequenceNumber": number });
        self.iterator(shard, request).await
    }

    async fn iterator(self, shard: &str, mut request: Value) -> Sent<String> {
        (request["StreamArn"], request["ShardId"]) = (json!(self.arn), json!(shard));
        let response = self.endpoint.ask("GetShardIterator", &request).await?;
        Ok(response["ShardIterator"].as_str().unwrap_or_default().to_owned())
    }

    /// The next records. An empty page does not show that there are no more.
    pub(crate) async fn read<R: DeserializeOwned>(
        self,
        position: Position<'_>,
        limit: usize,
    ) -> Sent<Page<R>> {
        let (mut known, mut expiries) = (position.iterator, 0);
        loop {
            let start = || match position.after {
                Some(number) => {
                    json!({ "ShardIteratorType": "AFTER_SEQUENCE_NUMBER", "SequenceNumber": number })
                }
                None => json!({ "ShardIteratorType": "TRIM_HORIZON" }),
            };
            let iterator = match known.take() {
                Some(iterator) => iterator.to_owned(),
                None => self.iterator(position.shard, start()).await?,
            };
            let request = json!({ "ShardIterator": iterator, "Limit": limit }).to_string();
            match self.endpoint.call("GetRecords", &request).await {
                // An outage can also outlast a new iterator.
                Err(error) if error.kind == "ExpiredIterator" && expiries < 3 => expiries += 1,
                Err(error) => return Err(error),
                Ok(text) => {
                    return Ok(Page {
                        bytes: text.len(),
                        has_expired: expiries > 0,
                        ..self.endpoint.parse(&text)?
                    });
                }
            }
        }
    }
}
