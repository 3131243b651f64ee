//! Removes a healthy region while it lags, or the table's home while the others are being filled
//! (**Rule (region drain)**).
//!
//! A client of that region writes each key once. Its *ledger* has the writes that were acknowledged in that region.
//! The other regions must end with all of them. No write may be acknowledged once the description says that all
//! partitions reject them, not even after the removal.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use forebay_archive::{Runtime, timeout};
use forebay_core::global::item_of;
use forebay_core::item::Item;
use forebay_core::message::{ConfigureTarget, PutRequest, ReplicaAction, ReturnValues};
use forebay_storage::sim_disk::SimRandom;

use super::model::KEY_PREFIX;
use super::operator::Operator;
use super::{NAMES, SECOND_MICROS, TABLE};
use crate::indexes::auditor::TIMEOUT;
use crate::indexes::compare::Rows;
use crate::{between, mixed};

const WRITE_PAUSE: Duration = Duration::from_millis(60);

#[derive(Clone, Debug)]
pub(super) struct Departure {
    pub(super) region: usize,
    /// The region whose operator requests it.
    pub(super) remover: usize,
    /// None: as soon as the home has added its replicas.
    at_micros: Option<u64>,
    /// Encoded items.
    ledger: Vec<Vec<u8>>,
}

impl Departure {
    pub(super) fn draw(seed: u64, home: usize, run: Range<u64>) -> Departure {
        let (mut random, length) = (SimRandom::new(mixed(seed, 910)), run.end - run.start);
        let at_micros = Some(run.start + between(&mut random, length / 3, length / 2));
        let (region, remover, at_micros) = match random.chance(1, 4) {
            true => (home, home, None),
            false => (random.below(3), random.below(3), at_micros),
        };
        Departure { region, remover, at_micros, ledger: Vec::new() }
    }
}

impl Operator {
    pub(super) async fn stage_departure(&self) {
        let (host, end_micros) = (&*self.auditor.0, self.globe().end_micros);
        let departure = self.globe().departure.clone().filter(|it| it.remover == self.site.region);
        let Some(Departure { region, at_micros, .. }) = departure else { return };
        if let Some(at_micros) = at_micros {
            self.auditor.sleep_until(at_micros).await;
            let are_open = || self.globe().opened.len() == 3 || host.now_micros() > end_micros;
            self.until("all regions", async || are_open().then_some(())).await;
        }
        let now = host.now_micros();
        if now > end_micros {
            return;
        }
        // The cuts outlast the wait of a forced removal.
        for other in [(region + 1) % 3, (region + 2) % 3] {
            let until = now + 4 * SECOND_MICROS + host.random() % SECOND_MICROS;
            self.globe().wan.cuts.push((region, other, now..until.min(end_micros)));
        }
        self.globe().lost = Some(region);
        host.sleep(Duration::from_secs(1)).await;
        let remove = async || {
            let (action, table) = (ReplicaAction::Remove, self.replicas().await?.regions.table);
            let target = ConfigureTarget::Replica { action, region: NAMES[region], table };
            self.configure(target, ReplicaAction::NEVER_GIVE_UP).await
        };
        self.until("a removal", remove).await;
    }

    pub(super) async fn write_ledger(&self) {
        let (host, end_micros) = (&*self.auditor.0, self.globe().end_micros);
        if self.globe().departure.as_ref().is_none_or(|it| it.region != self.site.region) {
            return;
        }
        let (mut turn, mut acknowledged, mut rejects) = (0, None, false);
        while host.now_micros() < end_micros {
            let described = self.auditor.describe(TABLE).await;
            host.sleep(WRITE_PAUSE).await;
            let Some((record, settings)) = described.filter(|(_, it)| !it.is_closed()) else {
                continue;
            };
            let state = settings.feature_state;
            let regions = state.replicas.map(|it| it.regions);
            if rejects && acknowledged.is_some() {
                let problem =
                    format!("{} takes a write although it is removed", NAMES[self.site.region]);
                self.globe().failure.get_or_insert(problem);
            }
            rejects = regions.is_some_and(|it| it.is_leaving) && state.applied == state.revision;
            self.globe().departure.as_mut().expect("it departs").ledger.extend(acknowledged.take());
            let item = Item::new().with("id", format!("{KEY_PREFIX}once-{}", host.random()));
            let item = item.to_bytes().expect("it is small");
            let put = PutRequest {
                table: record.id.0,
                epoch: 0,
                item: &item,
                condition: None,
                return_values: ReturnValues::None,
                return_old_on_failure: false,
            };
            let shards = host.shared.borrow().shards.concat();
            match timeout(host, TIMEOUT, host.send(shards[turn % shards.len()], &put)).await {
                Some(Ok(_)) => acknowledged = Some(item.to_vec()),
                _ => turn += 1,
            }
        }
    }

    pub(super) fn check_ledger(&self, rows: &Rows) -> Result<(), String> {
        let globe = &mut *self.globe();
        let Some(Departure { region, ledger, .. }) = &globe.departure else { return Ok(()) };
        let items: BTreeSet<&[u8]> = rows.values().filter_map(|it| item_of(it)).collect();
        let missing = ledger.iter().filter(|it| !items.contains(&it[..])).count();
        if missing > 0 {
            let (own, other) = (NAMES[self.site.region], NAMES[*region]);
            return Err(format!(
                "{own} lacks {missing} writes that {other} acknowledged before its removal"
            ));
        }
        globe.stats.drained_writes = globe.lost.map_or(0, |_| ledger.len() as u64);
        Ok(())
    }
}
