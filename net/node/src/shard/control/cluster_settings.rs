//! Applies the [cluster settings](crate::cluster::ClusterSettings) to a shard, in place of the values from the node's file.

use forebay_core::admission::Caps;
use forebay_core::time::Nanos;

use crate::cluster::Setting;
use crate::shard::Shard;

impl Shard {
    /// Called whenever the shard has received a node list.
    pub(in crate::shard) fn apply_cluster_settings(&mut self) {
        let Some(list) = self.groups.cluster().and_then(|it| it.topology()).cloned() else {
            return;
        };
        let (settings, control) = (&list.settings, &mut self.control);
        if settings.is_empty() {
            return;
        }
        let nanos = |setting| settings.number(setting).map(|seconds| seconds * Nanos::PER_SECOND);
        let system = &mut control.system;
        system.replace_after_nanos =
            nanos(Setting::REPLACE_AFTER).unwrap_or(system.replace_after_nanos);
        if let Some(nanos) = nanos(Setting::REBUILD_AFTER) {
            system.rebuild_after_nanos = (nanos > 0).then_some(nanos);
        }
        let (replace, rebuild) = (system.replace_after_nanos, system.rebuild_after_nanos);
        if let Some(lead) = system.lead_mut() {
            lead.placement.set_delays(replace, rebuild);
        }
        control.settings.shares_zones =
            settings.flag(Setting::SHARE_ZONES).unwrap_or(control.settings.shares_zones);
        if let Some(bytes) = settings.number(Setting::SPLIT_BYTES) {
            control.size_splits.bytes_max = (bytes > 0).then_some(bytes);
        }
        let metering = &mut self.items.metering;
        let (old, or) = (*metering.admission.caps(), |it, old| settings.number(it).unwrap_or(old));
        let caps = Caps {
            partition_read_units: or(Setting::READ_UNITS, old.partition_read_units),
            partition_write_units: or(Setting::WRITE_UNITS, old.partition_write_units),
            partition_search_bytes: or(Setting::SEARCH_BYTES, old.partition_search_bytes),
            shard_units: or(Setting::SHARD_UNITS, old.shard_units),
        };
        metering.admission.set_caps(caps, self.groups.now);
        if let Some(splits) = settings.flag(Setting::SPLIT_BY_LOAD) {
            metering.set_split_by_load(splits);
        }
    }
}
