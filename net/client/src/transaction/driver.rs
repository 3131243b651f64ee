//! [`Driver`]: sends the rounds of one transaction to the leaders of its partitions.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::admission::Units;
use forebay_core::key::{KeyBuf, hash_hint};
use forebay_core::message::transact::{
    Address, ArchivedTransactReply, Cost, Failure, TransactReply, TransactRequest,
};
use forebay_core::message::{ErrorCode, Kind};
use forebay_core::table::{KeySchema, KeyType, TableStatus};
use forebay_core::transaction::{HOME_TABLE, Located, Next, Response};
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::deadline::{Deadline, back_off};
use crate::error::{ClientError, ProtocolError};
use crate::{CapacityMeter, Client, ConsumedCapacity, Table};

/// Sends one transaction's requests, and collects their responses.
pub(super) struct Driver {
    client: Client,
    /// The tables that the steps may name, with the ids that they had at the beginning.
    tables: Vec<(u64, Table)>,
    deadline: Deadline,
}

impl Driver {
    pub(super) fn new(client: &Client, deadline: Deadline) -> Driver {
        let generation = Some(client.inner.cluster.guard.generation());
        Driver { client: Client { generation, ..client.clone() }, tables: Vec::new(), deadline }
    }

    /// Adds an operation's table. `item` is a complete item if `is_item`, otherwise a key.
    pub(super) fn locate<T>(
        &mut self,
        table: &Table,
        (item, is_item): (&[u8], bool),
        operation: T,
    ) -> Result<Located<T>, ClientError> {
        if !Arc::ptr_eq(&table.client().inner, &self.client.inner) {
            let words = format!("table {} belongs to another client", table.name());
            return Err(ClientError::refused(ErrorCode::InvalidRequest, words));
        }
        let (route, mut key) = (table.route(), KeyBuf::new());
        let target = match is_item {
            true => route.of_item(item, &mut key)?,
            false => route.of_key(item, &mut key)?,
        };
        if self.tables.iter().all(|(id, _)| *id != route.id()) {
            self.tables.push((route.id(), table.clone()));
        }
        let address = Address { table: route.id(), key: key.as_bytes().to_vec() };
        Ok(Located { address, partition: target.place.group.0, operation })
    }

    /// Adds [`HOME_TABLE`] if there is a token or several tables, and returns its id. Its first use creates it.
    pub(super) async fn add_home(&mut self, has_token: bool) -> Result<Option<u64>, ClientError> {
        if self.tables.len() < 2 && !has_token {
            return Ok(None);
        }
        let mut failures = 0;
        loop {
            let client = self.client.with_request_timeout(self.deadline.remaining());
            let mut home = client.table(HOME_TABLE).await;
            if home.as_ref().is_err_and(|error| error.code() == Some(ErrorCode::UnknownTable)) {
                let schema = KeySchema::partition_only("token", KeyType::B);
                home = client.create_table(HOME_TABLE, schema).send().await;
            }
            match home.map(|home| (home.description(), home)) {
                Ok((description, home)) if description.status == TableStatus::Active => {
                    self.tables.push((description.id.0, home));
                    return Ok(Some(description.id.0));
                }
                Ok(_) => drop(client.tables().remove(HOME_TABLE)),
                Err(error) if error.outcome_unknown() => {}
                Err(error) if error.code() == Some(ErrorCode::TableExists) => {}
                Err(error) => return Err(error),
            }
            failures += 1;
            if !self.deadline.pause(back_off(failures)).await {
                return Err(self.deadline.timeout());
            }
        }
    }

    /// Sends rounds until the state machine has an outcome.
    pub(super) async fn run<T>(
        self: &Arc<Self>,
        mut next: Next<T>,
        mut advance: impl FnMut(Vec<Response>) -> Next<T>,
    ) -> T {
        loop {
            match next {
                Next::Round { pause_micros, requests } => {
                    if pause_micros > 0 {
                        sleep(Duration::from_micros(pause_micros)).await;
                    }
                    next = advance(self.round(&requests).await);
                }
                Next::Done { outcome, afterwards } => {
                    if !afterwards.is_empty() {
                        let driver = self.clone();
                        tokio::spawn(async move { driver.round(&afterwards).await });
                    }
                    return outcome;
                }
            }
        }
    }

    async fn round(&self, requests: &[TransactRequest]) -> Vec<Response> {
        let send = async |request| self.send(request).await.map_err(failure);
        let responses = join_all(requests.iter().map(send)).await;
        // If the missing table is that of the homes, the next transaction has to create it.
        if responses.iter().any(|it| it.as_ref().is_err_and(|it| it.is(ErrorCode::UnknownTable))) {
            self.client.tables().remove(HOME_TABLE);
        }
        responses
    }

    async fn send(&self, request: &TransactRequest) -> Result<TransactReply, ClientError> {
        let malformed =
            || ClientError::Protocol(ProtocolError::Malformed { kind: Kind::TransactReply as u16 });
        let (_, table) =
            self.tables.iter().find(|(id, _)| *id == request.table).ok_or_else(malformed)?;
        let mut route = table.route();
        let received = loop {
            if route.id() != request.table {
                let words = format!("table {} was deleted", table.name());
                return Err(ClientError::refused(ErrorCode::UnknownTable, words));
            }
            let place = route.of_hash(hash_hint(&request.key)).place;
            match self.client.call(place, request, self.deadline).await {
                Ok(received) => break received,
                Err(error) if table.refresh(&mut route, &error, self.deadline).await? => {}
                // The table still exists. To the coordinator, `UnknownTable` would prove that nothing is left of it.
                Err(error) if error.is_stale() => {
                    return Err(ClientError::refused(ErrorCode::WrongPartition, error.to_string()));
                }
                Err(error) => return Err(error),
            }
        };
        let reply = received.message::<ArchivedTransactReply>(Kind::TransactReply);
        let reply = reply.map_err(ClientError::Protocol)?;
        let reply =
            rkyv::deserialize::<_, rkyv::rancor::Failure>(reply).map_err(|_| malformed())?;
        // Steps carry no epoch, so this is the only sign of a split.
        if matches!(reply, TransactReply::Elsewhere(_)) {
            table.refresh_in_background();
        }
        Ok(match reply {
            TransactReply::Rejected(it) => TransactReply::Rejected(it.because(received.cause())),
            reply => reply,
        })
    }

    /// Whether the transaction failed because a table was replaced by another of its name. It may then begin again.
    pub(super) fn met_new_table(&self, failure: &Failure) -> bool {
        failure.is(ErrorCode::UnknownTable)
            && self.tables.iter().any(|(id, table)| table.route().id() != *id)
    }

    /// The error for a transaction that has written nothing.
    pub(super) fn error(&self, failure: Failure) -> ClientError {
        let cause = failure.detail.cause;
        let Failure { code, message, retry_after_micros, .. } = failure;
        match ErrorCode::from_wire(code) {
            _ if self.deadline.remaining().is_zero() => self.deadline.timeout(),
            None => ClientError::Protocol(ProtocolError::ErrorCode { code }),
            Some(code) => {
                let retry_after = crate::wire::retry_after(retry_after_micros);
                ClientError::refused_because(code, cause, message, retry_after)
            }
        }
    }
}

fn failure(error: ClientError) -> Failure {
    match error {
        ClientError::Refused { code, cause, message, retry_after, .. } => Failure {
            retry_after_micros: retry_after.map_or(0, |delay| delay.as_micros() as u64),
            ..Failure::new(code, message).because(cause)
        },
        ClientError::TooLarge { .. } => Failure::new(ErrorCode::InvalidRequest, error.to_string()),
        _ => Failure::new(ErrorCode::LeadershipLost, error.to_string()),
    }
}

/// Adds up `costs` by table, and reports them to the tables' meters. `tables` has an entry for each position, and `like`
/// tells reads from writes.
pub(super) fn consumed(
    tables: &[&Table],
    costs: impl IntoIterator<Item = Cost>,
    like: Kind,
) -> Vec<ConsumedCapacity> {
    let meter = CapacityMeter::new();
    for Cost { position, halves, .. } in costs {
        let Some(table) = tables.get(usize::from(position)) else { continue };
        for tally in table.client().tally.iter().chain([&meter.tally(table.name())]) {
            tally.add(like, Some(Units { halves }));
        }
    }
    meter.by_table()
}
