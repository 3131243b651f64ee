//! Transactional reads.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::item::Item;
use forebay_core::message::Kind;
use forebay_core::transaction::{ReadOutcome, Reader};

use super::TransactionError;
use super::driver::{Driver, consumed};
use crate::availability::Operation;
use crate::deadline::Deadline;
use crate::wire::item;
use crate::{Client, ClientError, ConsumedCapacity, Get, Table};

/// An entry for each read, and what the reads consumed.
type Found = (Vec<Option<Item>>, Vec<ConsumedCapacity>);

impl Client {
    /// Begins a read of up to 100 different items of any of this client's tables, as of one instant.
    ///
    /// ```no_run
    /// # use forebay_client::*;
    /// # async fn example(client: &Client, accounts: &Table) -> Result<(), TransactionError> {
    /// let [ada, bob] = ["ada", "bob"].map(|user| accounts.get(&Item::new().with("user", user)));
    /// let both = client.transact_get().get(ada).get(bob).send().await?;
    /// let sum: i64 = both.iter().flatten().filter_map(|it| it.get("balance")?.as_i64()).sum();
    /// # Ok(())
    /// # }
    /// ```
    pub fn transact_get(&self) -> TransactGet<'_> {
        TransactGet { client: self, gets: Vec::new(), timeout: None }
    }
}

/// See [`Client::transact_get`].
#[derive(Debug)]
#[must_use = "nothing happens until it is sent"]
pub struct TransactGet<'a> {
    client: &'a Client,
    gets: Vec<Get<'a>>,
    timeout: Option<Duration>,
}

impl<'a> TransactGet<'a> {
    /// Adds a read. Its projection applies. Its own timeout and consistency do not.
    pub fn get(mut self, get: Get<'a>) -> Self {
        self.gets.push(get);
        self
    }

    /// How long the transaction may take in all, instead of the client's `request_timeout`.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Returns an entry for each read, in order: the item, or `None` if it does not exist. It is cancelled if writes
    /// interfere several times in a row.
    pub async fn send(self) -> Result<Vec<Option<Item>>, TransactionError> {
        Ok(self.send_with_consumed_capacity().await?.0)
    }

    /// As `send`, and also returns the consumed capacity by table: twice the units of single reads.
    pub async fn send_with_consumed_capacity(self) -> Result<Found, TransactionError> {
        let Some(first) = self.gets.first().map(Get::table) else { return self.run().await };
        first.counted_by(Operation::Read, self.run(), TransactionError::availability).await
    }

    async fn run(self) -> Result<Found, TransactionError> {
        let deadline = self.timeout.map_or_else(|| self.client.deadline(), Deadline::after);
        let tables: Vec<&Table> = self.gets.iter().map(Get::table).collect();
        let gets = self.gets.into_iter().map(Get::encode).collect::<Result<Vec<_>, _>>()?;
        loop {
            let mut driver = Driver::new(self.client, deadline);
            let located = tables.iter().zip(&gets);
            let located =
                located.map(|(table, it)| driver.locate(table, (&it.key, false), it.clone()));
            let located = located.collect::<Result<_, _>>()?;
            let driver = Arc::new(driver);
            let (mut reader, next) = Reader::new(located).map_err(|it| driver.error(it))?;
            return match driver.run(next, |responses| reader.advance(responses)).await {
                ReadOutcome::Items(found) => {
                    let items =
                        found.iter().map(|(_, it)| item(it.as_deref(), Kind::TransactReply));
                    let items = items.collect::<Result<_, _>>().map_err(ClientError::Protocol)?;
                    Ok((items, consumed(&tables, found.iter().map(|(cost, _)| *cost), Kind::Get)))
                }
                ReadOutcome::Cancelled(reasons) => Err(TransactionError::cancelled(reasons)),
                ReadOutcome::Failed(failure) if driver.met_new_table(&failure) => continue,
                ReadOutcome::Failed(failure) => Err(driver.error(failure).into()),
            };
        }
    }
}
