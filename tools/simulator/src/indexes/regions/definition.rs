//! Two regions change the table's definition, concurrently and in response to each other (**Rule (definition)**).
//!
//! Every region that stays must end with the last acknowledged change of each part.

use forebay_core::admission::Capacity;
use forebay_core::item::Item;
use forebay_core::message::ConfigureTarget;
use forebay_core::table::{Index, KeySchema, KeyType, Projected, StreamView, TableSettings};

use super::TABLE;
use super::operator::Operator;
use crate::indexes::sessions::TTL;

const UNITS: Capacity = Capacity::Provisioned { read_units: 900, write_units: 900 };

/// Which of the two regions makes a change, the change that it must see first, and the change.
type Step = (usize, Option<usize>, fn(&mut TableSettings));

const STEPS: [Step; 7] = [
    (0, None, |it| it.features.ttl_attribute = None),
    (0, None, |it| add_index(it, "kept", TTL)),
    (1, None, |it| add_index(it, "dropped", "nonce")),
    (1, None, |it| it.declared_capacity = Some(UNITS)),
    (0, None, |it| it.features.stream_view = Some(StreamView::KeysOnly)),
    (1, Some(0), |it| it.features.ttl_attribute = Some(TTL.to_owned())),
    (0, Some(2), |it| it.features.indexes.retain(|it| it.name != "dropped")),
];

/// Equal rows in two indexes would look like one write with two effects, so the keys differ.
fn add_index(settings: &mut TableSettings, name: &str, key: &str) {
    if settings.features.index(name).is_none() {
        settings.features.indexes.push(Index {
            name: name.to_owned(),
            schema: KeySchema::partition_only(key, KeyType::N).into(),
            projected: Projected::KeysOnly,
            is_local: false,
            declared_capacity: None,
        });
    }
}

fn changed(settings: &TableSettings, step: usize) -> TableSettings {
    let mut changed = settings.clone();
    STEPS[step].2(&mut changed);
    changed
}

impl Operator {
    pub(super) async fn change_definition(&self) {
        if !self.globe().changes_definition {
            return;
        }
        let Some(leaver) = self.globe().departure.as_ref().map(|it| it.region) else { return };
        for (step, (turn, after, _)) in STEPS.into_iter().enumerate() {
            if (leaver + 1 + turn) % 3 != self.site.region {
                continue;
            }
            if let Some(after) = after {
                self.await_step(after).await;
            }
            let store = async || {
                let (record, old) = self.auditor.describe(TABLE).await?;
                let new = changed(&old, step);
                if new == old {
                    return Some(());
                }
                old.feature_state.replicas.as_ref().filter(|it| !it.is_filling())?;
                let new = TableSettings { revision: old.revision + 1, ..new };
                let bytes = new.add_to(Item::new()).to_bytes().expect("they are small");
                self.configure(ConfigureTarget::Existing(record.id.0), &bytes).await
            };
            self.until("a change of its settings", store).await;
            self.globe().defined.insert(step);
        }
    }

    async fn await_step(&self, step: usize) {
        let has_arrived = async || {
            self.globe().defined.get(&step)?;
            self.auditor.describe(TABLE).await.filter(|(_, it)| changed(it, step) == *it)
        };
        self.until("another region's definition", has_arrived).await;
    }

    pub(super) async fn await_definition(&self) {
        let is_changed = self.globe().changes_definition;
        let is_last = |step: &usize| is_changed && STEPS.iter().all(|it| it.1 != Some(*step));
        for step in (0..STEPS.len()).filter(is_last) {
            self.await_step(step).await;
        }
    }
}
