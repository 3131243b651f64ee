//! The billing mode and the throughput in a table's description, with the times of their changes.

use forebay_core::admission::Capacity;
use serde_json::{Value, json};

use super::Context;
use super::table_description::Table;

const SECONDS_PER_DAY: u64 = 86_400;

fn units(capacity: Option<Capacity>) -> Option<(u64, u64)> {
    match capacity? {
        Capacity::Provisioned { read_units, write_units } => Some((read_units, write_units)),
        _ => None,
    }
}

/// Adds the provisioned throughput to the description of a table or a global index.
pub(super) fn describe_throughput(description: &mut Value, capacity: Option<Capacity>) {
    let (read, write) = units(capacity).unwrap_or_default();
    description["ProvisionedThroughput"] = json!({ "NumberOfDecreasesToday": 0, "ReadCapacityUnits": read, "WriteCapacityUnits": write });
}

impl Table {
    /// Records the change, if the declared capacity is no longer `old`.
    pub(super) fn note_billing(&mut self, old: Capacity, context: &Context) {
        let (new, decreases) = (self.billing(), self.decreases_today(context));
        let (history, now_seconds) = (&mut self.settings.history, context.now_micros / 1_000_000);
        match (units(Some(old)), units(Some(new))) {
            (Some(_), None) => history.on_demand_seconds = now_seconds,
            (Some(old), Some(new)) => {
                if new.0 > old.0 || new.1 > old.1 {
                    history.increase_seconds = now_seconds;
                }
                if new.0 < old.0 || new.1 < old.1 {
                    (history.decrease_seconds, history.decreases) = (now_seconds, decreases + 1);
                }
            }
            // Without this time, the table would pass for one that has always been provisioned.
            (None, Some(_)) => {
                let created_seconds = self.record.created_unix_millis / 1000;
                history.on_demand_seconds = history.on_demand_seconds.max(created_seconds);
            }
            (None, None) => {}
        }
    }

    /// A restored table has its source's history, which does not count.
    fn own_time(&self, seconds: u64) -> Option<u64> {
        (seconds > 0 && seconds >= self.record.created_unix_millis / 1000).then_some(seconds)
    }

    fn decreases_today(&self, context: &Context) -> u64 {
        let (history, today) =
            (self.settings.history, context.now_micros / 1_000_000 / SECONDS_PER_DAY);
        let last = self.own_time(history.decrease_seconds);
        if last.is_some_and(|it| it / SECONDS_PER_DAY == today) { history.decreases } else { 0 }
    }

    pub(super) fn billing_mode(&self) -> &'static str {
        if self.binding_billing() == Capacity::OnDemand { "PAY_PER_REQUEST" } else { "PROVISIONED" }
    }

    /// Adds the billing mode, the throughput and the table class to a `TableDescription`.
    pub(super) fn describe_billing(
        &self,
        description: &mut Value,
        status: &str,
        context: &Context,
    ) {
        let (billing, history) = (self.binding_billing(), self.settings.history);
        describe_throughput(description, Some(billing));
        self.describe_limits(description, None, status);
        // A table that was never on demand has no summary.
        let created =
            (billing == Capacity::OnDemand).then(|| description["CreationDateTime"].clone());
        if let Some(time) = self.own_time(history.on_demand_seconds).map(Value::from).or(created) {
            for name in ["BillingMode", "TableThroughputMode"] {
                description[format!("{name}Summary")] =
                    json!({ name: self.billing_mode(), "LastUpdateToPayPerRequestDateTime": time });
            }
        }
        let throughput = &mut description["ProvisionedThroughput"];
        throughput["NumberOfDecreasesToday"] = json!(self.decreases_today(context));
        for (member, seconds) in [
            ("LastIncreaseDateTime", history.increase_seconds),
            ("LastDecreaseDateTime", history.decrease_seconds),
        ] {
            if let Some(seconds) = self.own_time(seconds) {
                throughput[member] = json!(seconds);
            }
        }
        if self.settings.infrequent_access {
            description["TableClassSummary"] =
                json!({ "TableClass": "STANDARD_INFREQUENT_ACCESS" });
        } else if history.has_class {
            description["TableClassSummary"] = json!({ "TableClass": "STANDARD" });
        }
    }
}
