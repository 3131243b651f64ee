//! A client of global tables that fails over between regions.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use forebay_core::identity::{ClusterId, Guard};
use forebay_core::message::ErrorCode;
use tokio::sync::OnceCell;

use crate::availability::{Operation, Outcome, RequestCounts, TableCounts, lock};
use crate::guard::SharedGuard;
use crate::{Client, ClientConfig, ClientError, IntoAddresses, Table};

/// The time that an operation gets in a region, unless that is its last choice.
const FAILOVER_AFTER: Duration = Duration::from_secs(1);
/// A region that has failed is used again after so many probes in a row, with this pause before each.
const PROBES: (u32, Duration) = (5, Duration::from_secs(1));

/// One region of [`Regions`].
#[derive(Debug)]
pub struct Region {
    name: String,
    addresses: Vec<String>,
    config: ClientConfig,
    guard: SharedGuard,
    /// An application must be able to start while a region is down.
    client: OnceCell<Client>,
    is_down: AtomicBool,
}

impl Region {
    /// The arguments after the name are those of [`Client::connect`]. It connects when it is first needed.
    pub fn new(name: impl Into<String>, addrs: impl IntoAddresses, config: ClientConfig) -> Region {
        let (guard, client, is_down) = Default::default();
        Region {
            name: name.into(),
            addresses: addrs.into_addresses(),
            config,
            guard,
            client,
            is_down,
        }
    }

    /// Uses only the cluster with this id and its successors, as [`Client::connect_to_cluster`] does.
    #[must_use]
    pub fn with_cluster_id(self, id: ClusterId) -> Region {
        Region { guard: SharedGuard::new(Guard::new(Some(id))), ..self }
    }

    pub(crate) async fn client(&self) -> Result<&Client, ClientError> {
        self.client
            .get_or_try_init(|| {
                Client::open(
                    self.addresses.clone(),
                    self.config.clone(),
                    (self.guard.clone(), true),
                )
            })
            .await
    }

    async fn table(&self, name: &str, timeout: Duration) -> Result<Table, ClientError> {
        let client = tokio::time::timeout(timeout, self.client()).await;
        let client = client.map_err(|_| ClientError::Timeout { waited: timeout })??;
        client.with_request_timeout(timeout).table(name).await
    }
}

/// Sends each operation to the first region of a list that serves. Clones share their connections.
///
/// ```no_run
/// use forebay_client::{ClientConfig, ClientError, Item, Region, Regions};
///
/// # async fn example() -> Result<(), ClientError> {
/// let eu = Region::new("eu", "10.0.0.1:4700,10.0.0.2:4700", ClientConfig::default());
/// let us = Region::new("us", "10.1.0.1:4700,10.1.0.2:4700", ClientConfig::default());
/// let regions = Regions::new([eu, us]);
///
/// let ada = &Item::new().with("user", "ada");
/// regions.write_repeatable("users", |users| async move { users.put(ada).send().await }).await?;
/// let read = regions.read("users", |users| async move { users.get(ada).send().await }).await?;
/// # Ok(())
/// # }
/// ```
///
/// An operation moves on when a region fails, or does not respond for a second. Later operations skip that region until
/// it has responded to probes for five seconds. Another region may lack the latest writes.
#[derive(Clone, Debug)]
pub struct Regions {
    pub(crate) regions: Arc<[Arc<Region>]>,
    /// Set while it reports its availability.
    pub(crate) counts: Arc<OnceLock<Mutex<TableCounts>>>,
}

impl Regions {
    /// The regions, in the order of preference.
    ///
    /// # Panics
    /// If there are none.
    pub fn new(regions: impl IntoIterator<Item = Region>) -> Regions {
        let regions: Arc<[_]> = regions.into_iter().map(Arc::new).collect();
        assert!(!regions.is_empty(), "a client needs a region");
        Regions { regions, counts: Arc::default() }
    }

    /// The name of the region that the next operation tries first.
    #[must_use]
    pub fn current(&self) -> &str {
        &self.in_order()[0].name
    }

    /// Runs a read of `table`.
    pub async fn read<T, F>(&self, table: &str, read: impl Fn(Table) -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        self.run(table, Operation::Read, true, read).await
    }

    /// Runs a write at most once. After [`ClientError::Unknown`], only the next operation goes to another region.
    pub async fn write<T, F>(
        &self,
        table: &str,
        write: impl Fn(Table) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        self.run(table, Operation::Write, false, write).await
    }

    /// Runs a write that may take effect in several regions, such as a put or a delete without a condition.
    pub async fn write_repeatable<T, F>(
        &self,
        table: &str,
        write: impl Fn(Table) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        self.run(table, Operation::Write, true, write).await
    }

    /// Regions that are down come last, because they may be all that is left.
    fn in_order(&self) -> Vec<&Arc<Region>> {
        let (down, up): (Vec<_>, Vec<_>) =
            self.regions.iter().partition(|it| it.is_down.load(Relaxed));
        [up, down].concat()
    }

    async fn run<T, F>(
        &self,
        table: &str,
        kind: Operation,
        is_repeatable: bool,
        operation: impl Fn(Table) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let (mut regions, mut failure) = (self.in_order().into_iter(), None::<ClientError>);
        let result = loop {
            let Some(region) = regions.next() else {
                break Err(failure.take().expect("a region was tried"));
            };
            let limit = region.config.request_timeout;
            let timeout = if regions.len() == 0 { limit } else { limit.min(FAILOVER_AFTER) };
            let result = async { operation(region.table(table, timeout).await?).await };
            let error = match result.await {
                Ok(value) => break Ok(value),
                Err(error) => error,
            };
            let is_outage = error.outcome().is_failure();
            if is_outage && !region.is_down.swap(true, Relaxed) {
                tokio::spawn(probe(Arc::downgrade(region), table.to_owned()));
            }
            let lacks_table =
                matches!(error.code(), Some(ErrorCode::UnknownTable | ErrorCode::TableNotActive));
            // Any other error would tell the caller that the write had no effect.
            let may_have_written = failure.as_ref().is_some_and(ClientError::outcome_unknown);
            let is_final = !is_outage && !lacks_table || error.outcome_unknown() && !is_repeatable;
            if !may_have_written && (failure.is_none() || !lacks_table) {
                failure = Some(error);
            }
            if is_final {
                break Err(failure.take().expect("it was just set"));
            }
        };
        if let Some(counts) = self.counts.get() {
            let success = if failure.is_some() { Outcome::Retried } else { Outcome::Succeeded };
            let outcome = result.as_ref().map_or_else(ClientError::outcome, |_| success);
            lock(counts).add(table, RequestCounts::one(kind, outcome));
        }
        result
    }
}

/// Puts a region back into use once it responds steadily.
async fn probe(region: Weak<Region>, table: String) {
    let mut passed = 0;
    while passed < PROBES.0 {
        tokio::time::sleep(PROBES.1).await;
        let Some(region) = region.upgrade() else { return };
        let described = async {
            region.client().await?.with_request_timeout(FAILOVER_AFTER).describe_table(&table).await
        };
        let has_failed = described.await.is_err_and(|error| error.outcome().is_failure());
        passed = if has_failed { 0 } else { passed + 1 };
    }
    region.upgrade().inspect(|region| region.is_down.store(false, Relaxed));
}
