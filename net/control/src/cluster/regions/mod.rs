//! The cluster's region name, and its [pairings](Pairings): the other regions with which it replicates global tables,
//! and how to reach them. Both are stored in one item of the system group.

pub mod pairings;
pub(super) mod replicas;

use forebay_core::global::check_region_name;
use forebay_core::keyring::KeyId;

use crate::cluster::items::{REGIONS_KEY, pairings_item};
use crate::cluster::regions::pairings::{Pairings, RegionCommand};
use crate::cluster::{Archiving, Catalog, Context, Credentials, NotStored};

const UNNAMED: &str = "this cluster has no region name; run `forebay admin regions name`";

impl Credentials {
    /// The cluster's region name and its pairings, with their private keys.
    pub fn pairings(&self) -> &Pairings {
        &self.pairings
    }

    /// Returns this cluster's region name, after checking that `region` is either that name or the name of a paired
    /// region. Fails if the check fails, or if the cluster has no region name.
    pub fn name_for(&self, region: &str) -> Result<&str, NotStored> {
        let name = self.pairings.name.as_deref().ok_or(NotStored::Invalid(UNNAMED.to_owned()))?;
        if name != region && !self.pairings.peers.contains_key(region) {
            let words = format!("{name} is not paired with {region}; see `forebay admin regions`");
            return Err(NotStored::Invalid(words));
        }
        Ok(name)
    }

    pub(super) fn store_pairings(
        &mut self,
        context: &mut Context,
        next: Pairings,
        cluster_key: Option<KeyId>,
    ) -> Result<(), String> {
        let item = pairings_item(&self.wrapped(&next, cluster_key)?)
            .ok_or("all pairings together must fit into 400 KB")?;
        context.store(REGIONS_KEY, item);
        self.pairings = next;
        Ok(())
    }

    /// Executes a command about regions, and queues a write if the pairings change.
    pub fn change_pairings(
        &mut self,
        context: &mut Context,
        archiving: &Archiving,
        catalog: &Catalog,
        command: RegionCommand,
    ) -> Result<(), NotStored> {
        match &command {
            RegionCommand::Fetch | RegionCommand::Update { .. } => self.check_unwrapped(),
            RegionCommand::Add(_, pairing) if pairing.tls.is_some() => {
                self.check_new_secret(archiving).map_err(|it| it.message)
            }
            _ => Ok(()),
        }
        .map_err(NotStored::Invalid)?;
        let mut next = self.pairings.clone();
        Self::edit(catalog, &mut next, command).map_err(NotStored::Invalid)?;
        if next == self.pairings {
            return Ok(());
        }
        self.store_pairings(context, next, self.access_keys.cluster_key).map_err(NotStored::Invalid)
    }

    fn edit(
        catalog: &Catalog,
        pairings: &mut Pairings,
        command: RegionCommand,
    ) -> Result<(), String> {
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
                if let Some(table) = catalog.table_shared_with(&region) {
                    return Err(format!(
                        "the table {table} has a replica in {region}; remove that first, with `forebay replicas remove`"
                    ));
                }
                pairings.peers.remove(&region);
            }
            RegionCommand::DeleteRemoved(deletes) => pairings.deletes_removed = deletes,
            RegionCommand::Update { region, old, new } => {
                if pairings.peers.get(&region) == Some(&old) {
                    pairings.peers.insert(region, *new);
                }
            }
            RegionCommand::List | RegionCommand::Fetch | RegionCommand::Issued(_) => {}
        }
        Ok(())
    }
}
