//! Pins keep a table's snapshots and segments from a time on, for a backup or a job (**Rule (pins)**).
//!
//! ```text
//!   pinning:    store the pin ────► list the markers of expiry ─► fail if one is later
//!   retention:  store its marker ─► list the pins ──────────────► delete only what precedes them all
//! ```
//!
//! Both store before they list, so at least one sees the other, however long a deposed leader has paused. Pins are
//! outside the table's folder, and so outlive the table. A cluster stores all its pins in its own folder. A fork keeps
//! the tables' ids, so they also hold in the folders that the cluster adopts.

use forebay_core::planted::{self, Bug};

use crate::archive::Archive;
use crate::error::Error;
use crate::folders::{ClusterFolder, TableFolder};
use crate::format::json;
use crate::layout::{ClusterId, Folder};
use crate::owner::Owner;
use crate::replay::Recipe;

/// A pin, for `forebay archive status` and metrics.
#[derive(Clone, Debug)]
pub struct PinStatus {
    /// Its table's id.
    pub table: u64,
    /// The objects from this time on must stay.
    pub from_micros: u64,
    /// Its job.
    pub owner: Owner,
    /// When it was stored, unless it is unreadable.
    pub created_micros: Option<u64>,
}

/// An object's name is all that retention needs.
pub(crate) struct Pin {
    table: u64,
    from_micros: u64,
    pub(crate) owner: Owner,
}

impl Pin {
    fn parse(name: &str) -> Option<Pin> {
        let (table, rest) = name.split_once('-')?;
        let (micros, owner) = rest.split_once('-')?;
        let table = u64::from_str_radix(table, 16).ok()?;
        Some(Pin { table, from_micros: micros.parse().ok()?, owner: Owner::parse(owner)? })
    }
}

impl Archive {
    /// Stores a pin, so that nothing that the recipe needs expires, unless a cluster other than `own` deletes it.
    pub(crate) async fn pin(
        &self,
        own: ClusterId,
        owner: &Owner,
        recipe: &Recipe,
    ) -> Result<(), Error> {
        let Recipe { table, from_micros, .. } = *recipe;
        let path = format!("{own}/pins/{:016x}-{from_micros}-{owner}", table.id);
        // A failed `put_verified` would delete a pin on which an earlier attempt relies.
        self.store.put(&path, &json::encode(&self.runtime().now_micros())).await?;
        self.store.get(&path).await?;
        let expired = self.store.names(&table.folder(Folder::Expired)).await?;
        // The markers go with the rest of a table.
        let is_gone = !self.store.holds_object(&table.folder(Folder::Log)).await?
            && !self.store.holds_object(&table.folder(Folder::Snapshots)).await?;
        let is_holder =
            |pin: Pin| pin.from_micros == from_micros && Some(pin.owner) == recipe.held_by;
        let folder = self.folder(table.cluster);
        if (is_gone || expired.last().is_some_and(|it| it.micros > from_micros))
            && !folder.pins().await?.into_iter().filter_map(|it| it.1).any(is_holder)
        {
            return Err(Error::Behind("objects have expired before they were pinned".into()));
        }
        if table.cluster != own {
            return Ok(());
        }
        self.put_index(table, &self.stored_index(table).await?).await
    }
}

impl ClusterFolder<'_> {
    /// The path of each pin's object, with the pin if this release can parse its name.
    pub(crate) async fn pins(self) -> Result<Vec<(String, Option<Pin>)>, Error> {
        let entries = self.store.list(&self.path("pins")).await?.into_iter();
        Ok(entries
            .map(|it| (format!("{}/pins/{}", self.cluster, it.name), Pin::parse(&it.name)))
            .collect())
    }

    /// The cluster's pins.
    pub async fn pin_statuses(self) -> Result<Vec<PinStatus>, Error> {
        let mut all = Vec::new();
        for (path, pin) in self.pins().await? {
            let Some(Pin { table, from_micros, owner }) = pin else { continue };
            match self.store.get_json(&path).await {
                Err(Error::Missing { .. }) => {}
                Err(error @ Error::Store { .. }) => return Err(error),
                read => {
                    all.push(PinStatus { table, from_micros, owner, created_micros: read.ok() })
                }
            }
        }
        Ok(all)
    }

    pub(crate) async fn unpin(self, owner: &Owner) -> Result<(), Error> {
        let pins = self.pins().await?.into_iter();
        let own = pins.filter(|(_, pin)| pin.as_ref().is_some_and(|it| it.owner == *owner));
        self.store.delete_all(own.map(|(path, _)| path).collect()).await
    }
}

impl TableFolder<'_> {
    /// The pins of the table's cluster, and of a cluster that has adopted its folder.
    async fn pins(self) -> Result<Vec<(String, Option<Pin>)>, Error> {
        let mut pins = self.archive.folder(self.key.cluster).pins().await?;
        if let Some(adopter) = self.archive.adopter {
            pins.extend(self.archive.folder(adopter).pins().await?);
        }
        Ok(pins)
    }

    pub(crate) async fn is_pinned(self) -> Result<bool, Error> {
        let mut pins = self.pins().await?.into_iter().filter_map(|it| it.1);
        Ok(pins.any(|it| it.table == self.key.id))
    }

    /// The time from which the table's objects must stay; `u64::MAX` without a pin. It fails if a pin is unreadable.
    pub async fn pinned_micros(self) -> Result<u64, Error> {
        let mut micros = u64::MAX;
        for (path, pin) in self.pins().await? {
            let pin = pin.ok_or_else(|| Error::UnreadablePin(path.clone()))?;
            if pin.table == self.key.id && !planted::has(Bug::IgnorePins) {
                match self.store.get(&path).await {
                    Ok(_) | Err(Error::Missing { .. }) => micros = micros.min(pin.from_micros),
                    Err(error @ Error::Store { .. }) => return Err(error),
                    Err(_) => return Err(Error::UnreadablePin(path)),
                }
            }
        }
        Ok(micros)
    }
}
