//! The cluster's name and its [pairings](Pairings) with other regions: one item of the system group.

use forebay_core::global::check_region_name;
use forebay_core::ids::TableId;
use forebay_core::key::KeyBuf;
use forebay_core::keyring::KeyId;
use forebay_core::version::ClusterVersion;

use super::items::{REGIONS_KEY, pairings_item};
use super::pairings::{Pairings, RegionCommand};
use super::{NotStored, SystemState, Write, system_key};

const UNNAMED: &str = "this cluster has no region name; run `forebay admin regions name`";

impl SystemState {
    pub(crate) fn pairings(&self) -> &Pairings {
        &self.pairings
    }

    /// The cluster's name, if it is paired with `region`.
    pub(crate) fn name_for(&self, region: &str) -> Result<&str, NotStored> {
        let name = self.pairings.name.as_deref().ok_or(NotStored::Invalid(UNNAMED.to_owned()))?;
        if name != region && !self.pairings.peers.contains_key(region) {
            let words = format!("{name} is not paired with {region}; see `forebay admin regions`");
            return Err(NotStored::Invalid(words));
        }
        Ok(name)
    }

    pub(crate) fn change_pairings(&mut self, command: RegionCommand) -> Result<(), NotStored> {
        match &command {
            RegionCommand::Fetch => self.check_unwrapped(),
            RegionCommand::Add(_, pairing) if pairing.tls.is_some() => self.check_new_secret(),
            _ => Ok(()),
        }
        .map_err(NotStored::Invalid)?;
        let mut next = self.pairings.clone();
        self.edit(&mut next, command).map_err(NotStored::Invalid)?;
        if next == self.pairings {
            return Ok(());
        }
        self.check_version(ClusterVersion::GLOBAL_TABLES)?;
        self.store_pairings(next, self.access_keys.cluster_key).map_err(NotStored::Invalid)
    }

    pub(super) fn store_pairings(
        &mut self,
        next: Pairings,
        cluster_key: Option<KeyId>,
    ) -> Result<(), String> {
        let item = pairings_item(&self.wrapped(&next, cluster_key)?)
            .ok_or("all pairings together must fit into 400 KB")?;
        let (item, mut key) = (Some(item), KeyBuf::new());
        system_key(REGIONS_KEY, &mut key);
        self.writes.push_back(Write { key, item, table: TableId(0), then: None, shows: true });
        self.pairings = next;
        Ok(())
    }

    fn edit(&self, pairings: &mut Pairings, command: RegionCommand) -> Result<(), String> {
        match command {
            RegionCommand::Name(name) => {
                check_region_name(&name)?;
                if let Some(old) = pairings.name.replace(name.clone())
                    && old != name
                    && !pairings.peers.is_empty()
                {
                    return Err(format!(
                        "other regions know this one as {old}; remove its pairings first"
                    ));
                }
            }
            RegionCommand::Add(region, pairing) => {
                check_region_name(&region)?;
                if pairings.name.as_ref().ok_or(UNNAMED)? == &region {
                    return Err(format!("{region} is this cluster's own name"));
                }
                pairings.peers.insert(region, pairing);
            }
            RegionCommand::Remove(region) => {
                if let Some(table) = self.table_shared_with(&region) {
                    return Err(format!(
                        "the table {table} has a replica in {region}; remove that first, with `forebay replicas remove`"
                    ));
                }
                pairings.peers.remove(&region);
            }
            RegionCommand::List | RegionCommand::Fetch => {}
        }
        Ok(())
    }

    fn table_shared_with(&self, region: &str) -> Option<&str> {
        let mut tables = self.catalog.names().values().filter_map(|id| self.catalog.get(*id));
        let shared = tables.find(|table| {
            let replicas = table.settings.feature_state.replicas.as_ref();
            replicas.is_some_and(|it| it.regions.peers().any(|(peer, _)| peer == region))
        });
        Some(&shared?.record.name)
    }
}
