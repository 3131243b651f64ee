//! A region's operator and its users: they pair it, change the table's replicas, write, and check the result.

use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{LocalBoxFuture, Runtime, timeout};
use forebay_core::changes::QueueStatus;
use forebay_core::global::{Replicas, item_of};
use forebay_core::item::Item;
use forebay_core::message::{
    AdminRequest, ConfigureTableRequest, ConfigureTarget, CreateTableRequest, DeleteRequest,
    PutRequest, ReplicaAction, ReturnValues,
};
use forebay_core::table::{Features, TableSettings, from_json};
use forebay_net::admin::{AdminCommand, Pairing, RegionCommand};
use forebay_services::Transport;

use super::model::KEY_PREFIX;
use super::{Globe, NAMES, SECOND_MICROS, Site, TABLE, wan};
use crate::indexes::auditor::{Auditor, RETRY, TIMEOUT};
use crate::indexes::sessions::{TTL, is_expired};
use crate::indexes::{QUIET_NANOS, Shared};
use crate::process::Host;

/// Half of the writes go to the hot keys. A loss on a cold key is not covered up by the next write.
const HOT_KEYS: u64 = 6;
const COLD_KEYS: u64 = 200;
const PAUSE_MILLIS_MAX: u64 = 120;

pub(super) struct Operator {
    pub(super) auditor: Auditor,
    pub(super) site: Site,
}

/// A region's tasks, which never end.
pub(in crate::indexes) fn tasks(
    host: &Rc<Host<Shared>>,
    site: &Site,
) -> [LocalBoxFuture<'static, ()>; 2] {
    let operator = Operator { auditor: Auditor(Rc::clone(host)), site: site.clone() };
    let run = async move {
        operator.pair().await;
        if let Some(user) = &operator.site.user {
            return user.run(&operator).await;
        }
        futures_util::future::join4(
            operator.change_replicas(),
            operator.write(),
            operator.write_ledger(),
            operator.change_definition(),
        )
        .await;
        if let Err(problem) = operator.audit().await {
            operator.globe().failure.get_or_insert(problem);
        }
        std::future::pending().await
    };
    [Box::pin(run), Box::pin(wan::run_gateway(Rc::clone(host), site.clone()))]
}

impl Operator {
    pub(super) fn globe(&self) -> std::cell::RefMut<'_, Globe> {
        self.site.globe.borrow_mut()
    }

    pub(super) async fn until<T>(
        &self,
        awaited: &'static str,
        attempt: impl AsyncFn() -> Option<T>,
    ) -> T {
        self.globe().awaited[self.site.region] = awaited;
        loop {
            match attempt().await {
                Some(result) => return result,
                None => self.auditor.0.sleep(RETRY).await,
            }
        }
    }

    pub(super) async fn configure(
        &self,
        table: ConfigureTarget<'_>,
        settings: &[u8],
    ) -> Option<()> {
        let (host, request) =
            (&*self.auditor.0, ConfigureTableRequest { table, settings, enforce_capacity: false });
        timeout(host, TIMEOUT, host.send(self.auditor.system_leader()?, &request))
            .await?
            .ok()
            .map(drop)
    }

    pub(super) async fn replicas(&self) -> Option<Replicas> {
        self.auditor.describe(TABLE).await?.1.feature_state.replicas
    }

    /// Also creates the table, in its home.
    async fn pair(&self) {
        let (host, own) = (&*self.auditor.0, NAMES[self.site.region]);
        let others = NAMES.into_iter().filter(|name| *name != own);
        let pairings = others.map(|name| RegionCommand::Add(name.to_owned(), Pairing::default()));
        for command in [RegionCommand::Name(own.to_owned())].into_iter().chain(pairings) {
            let command = AdminCommand::Regions(Box::new(command)).to_json();
            let request = AdminRequest { command: &command };
            let send = async || {
                timeout(host, TIMEOUT, host.send(self.auditor.system_leader()?, &request))
                    .await?
                    .ok()
            };
            self.until("its pairings", send).await;
        }
        let features = Features { ttl_attribute: Some(TTL.to_owned()), ..Features::default() };
        let settings = TableSettings { features, ..TableSettings::default() };
        let settings = settings.add_to(Item::new()).to_bytes().expect("they are small");
        let is_home = self.globe().home == self.site.region;
        let create = async || {
            let table = CreateTableRequest {
                name: TABLE,
                partition_key: "id",
                partition_key_type: b'S',
                sort_key: "",
                sort_key_type: 0,
                partitions: 0,
            };
            if is_home {
                self.configure(ConfigureTarget::New(table), &settings).await;
            }
            self.auditor.describe(TABLE).await
        };
        self.until("the table", create).await;
    }

    pub(super) async fn change_replica(&self, action: ReplicaAction, region: usize) {
        // A removal that waits is a `Departure`.
        let settings = if action == ReplicaAction::Remove { ReplicaAction::GIVE_UP } else { &[] };
        let change = async || {
            let table = self.auditor.describe(TABLE).await?.0.id.0;
            self.configure(
                ConfigureTarget::Replica { action, region: NAMES[region], table },
                settings,
            )
            .await
        };
        self.until("a change of the replicas", change).await;
    }

    async fn change_replicas(&self) {
        let (host, own) = (&*self.auditor.0, self.site.region);
        let Globe { home, additions, loss, end_micros, .. } = *self.globe();
        for (region, (adder, at_micros)) in additions.into_iter().enumerate() {
            if adder == own && region != home {
                self.auditor.sleep_until(at_micros).await;
                self.change_replica(ReplicaAction::Add, region).await;
            }
        }
        self.stage_departure().await;
        // The next region stages the loss, and removes the victim.
        let Some((victim, at_micros)) = loss.filter(|(victim, _)| (victim + 1) % 3 == own) else {
            return;
        };
        self.auditor.sleep_until(at_micros).await;
        self.until("all regions", async || {
            (self.globe().opened.len() == 3 || host.now_micros() > end_micros).then_some(())
        })
        .await;
        let now = host.now_micros();
        if now > end_micros {
            return;
        }
        // Its last writes reach only one survivor.
        let ahead = host.random() as usize % 2;
        for (at, other) in [own, (own + 1) % 3].into_iter().enumerate() {
            let during = now + if at == ahead { 2 * SECOND_MICROS } else { 0 }..u64::MAX;
            self.globe()
                .wan
                .cuts
                .extend([(victim, other, during.clone()), (other, victim, during)]);
        }
        self.globe().lost = Some(victim);
        self.globe().stats.lost = 1;
        host.sleep(Duration::from_millis(1_000 + host.random() % 4_000)).await;
        self.change_replica(ReplicaAction::Remove, victim).await;
    }

    async fn write(&self) {
        let (host, end_micros) = (&*self.auditor.0, self.globe().end_micros);
        // Clients learn a table's id only once it is open.
        let open = async || self.auditor.describe(TABLE).await.filter(|(_, it)| !it.is_closed());
        let table = self.until("an open table", open).await.0.id.0;
        let (mut turn, return_values) = (0, ReturnValues::None);
        while host.now_micros() < end_micros {
            let number = host.random() % [HOT_KEYS, COLD_KEYS][host.random() as usize % 2];
            let key = Item::new().with("id", format!("{KEY_PREFIX}{number}"));
            let mut item = key.clone().with("nonce", host.random());
            if host.random().is_multiple_of(4) {
                item = item.with(TTL, host.now_micros() / SECOND_MICROS + host.random() % 3);
            }
            let [key, item] = [key, item].map(|it| it.to_bytes().expect("it is small"));
            let (shards, is_delete) = (host.all_shards(), host.random().is_multiple_of(3));
            // A request that a follower has refused goes to the next shard.
            for _ in 0..shards.len() {
                let shard = shards[turn % shards.len()];
                let delete = DeleteRequest {
                    table,
                    epoch: 0,
                    key: &key,
                    condition: None,
                    return_values,
                    return_old_on_failure: false,
                };
                let put = PutRequest {
                    table,
                    epoch: 0,
                    item: &item,
                    condition: None,
                    return_values,
                    return_old_on_failure: false,
                };
                let send = async {
                    if is_delete {
                        host.send(shard, &delete).await
                    } else {
                        host.send(shard, &put).await
                    }
                };
                let response = timeout(host, TIMEOUT, send).await;
                if let Some(Ok(_)) = response {
                    self.globe().opened.insert(self.site.region);
                    self.globe().stats.writes += 1;
                    break;
                }
                turn += 1;
                if !matches!(response, Some(Err((Some(code), _))) if code.had_no_effect()) {
                    break;
                }
            }
            host.sleep(Duration::from_millis(host.random() % PAUSE_MILLIS_MAX)).await;
        }
    }

    /// Whether the peers are the survivors, and have all that was written here.
    async fn is_drained(&self) -> Option<()> {
        let (Replicas { regions, filled, .. }, survivors) =
            (self.replicas().await?, self.globe().survivors());
        let is_done = |status: QueueStatus| {
            let cursors =
                status.state.cursors.values().filter(|it| it.watermark_micros().is_some());
            status.config.regions().is_some_and(|it| it.copy == regions.copy)
                && cursors.count() == survivors.len() - 1
                && status.peers.values().all(|lag| lag.bytes == 0)
        };
        let partitions = self.auditor.partitions(regions.table).await?;
        let mut statuses =
            partitions.iter().map(|(_, it)| from_json(it.status.as_ref()?.as_bytes()));
        let has_peers =
            regions.peers().count() == survivors.len() - 1 && filled.contains(&regions.table);
        (has_peers && statuses.all(|it| it.is_some_and(is_done))).then_some(())
    }

    async fn audit(&self) -> Result<(), String> {
        let (own, quiet_micros) = (self.site.region, self.globe().end_micros + QUIET_NANOS / 1_000);
        self.auditor.sleep_until(quiet_micros).await;
        let survivors = self.globe().survivors();
        if !survivors.contains(&own) {
            return Ok(());
        }
        self.await_definition().await;
        self.until("its backlog's delivery", async || self.is_drained().await).await;
        self.globe().drained.insert(own);
        self.until("the others' backlogs", async || {
            (self.globe().drained == survivors).then_some(())
        })
        .await;
        let is_gone =
            |value: &Vec<u8>| item_of(value).is_none_or(|item| is_expired(item, quiet_micros));
        let purged =
            async || self.auditor.read(TABLE).await.filter(|rows| !rows.values().any(is_gone));
        let rows = self.until("a table without tombstones and expired items", purged).await;
        self.check_ledger(&rows)?;
        let items = self.globe().model.compare(&survivors, own, &rows)?;
        let is_verified = |it: &Replicas| {
            it.peers.values().filter(|it| it.verified_micros > quiet_micros).count()
                == survivors.len() - 1
        };
        self.until("a verification", async || self.replicas().await.filter(is_verified)).await;
        let mut globe = self.globe();
        globe.stats.items += items;
        globe.passed.insert(own);
        Ok(())
    }
}
