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
use crate::format::json;
use crate::layout::{ClusterId, Folder, TableKey};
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
    /// After this, nothing that the recipe needs expires, unless a cluster other than `own` deletes it.
    pub(crate) async fn pin(
        &self,
        own: ClusterId,
        owner: &Owner,
        recipe: &Recipe,
    ) -> Result<(), Error> {
        let Recipe { table, from_micros, .. } = *recipe;
        let path = format!("{own}/pins/{:016x}-{from_micros}-{owner}", table.id);
        // A failed `put_verified` would delete a pin on which an earlier attempt relies.
        self.put(&path, &json::encode(&self.runtime.now_micros())).await?;
        self.get(&path).await?;
        let expired = self.names(&table.folder(Folder::Expired)).await?;
        // The markers go with the rest of a table.
        let is_gone = self.list(&table.folder(Folder::Log)).await?.is_empty()
            && self.list(&table.folder(Folder::Snapshots)).await?.is_empty();
        let is_holder =
            |pin: Pin| pin.from_micros == from_micros && Some(pin.owner) == recipe.held_by;
        if (is_gone || expired.last().is_some_and(|it| it.micros > from_micros))
            && !self.pins(table.cluster).await?.into_iter().filter_map(|it| it.1).any(is_holder)
        {
            return Err(Error::Behind("objects have expired before they were pinned".into()));
        }
        if table.cluster != own {
            return Ok(());
        }
        self.put_index(table, &self.stored_index(table).await?).await
    }

    /// Each path, with its pin unless the name is unknown.
    pub(crate) async fn pins(
        &self,
        cluster: ClusterId,
    ) -> Result<Vec<(String, Option<Pin>)>, Error> {
        let entries = self.list(&format!("{cluster}/pins")).await?.into_iter();
        Ok(entries
            .map(|it| (format!("{cluster}/pins/{}", it.name), Pin::parse(&it.name)))
            .collect())
    }

    /// The cluster's pins.
    pub async fn pin_statuses(&self, cluster: ClusterId) -> Result<Vec<PinStatus>, Error> {
        let mut all = Vec::new();
        for (path, pin) in self.pins(cluster).await? {
            let Some(Pin { table, from_micros, owner }) = pin else { continue };
            match self.get_json(&path).await {
                Err(Error::Missing { .. }) => {}
                Err(error @ Error::Store { .. }) => return Err(error),
                read => {
                    all.push(PinStatus { table, from_micros, owner, created_micros: read.ok() })
                }
            }
        }
        Ok(all)
    }

    /// Those that hold in a cluster's folder.
    async fn pins_on(&self, cluster: ClusterId) -> Result<Vec<(String, Option<Pin>)>, Error> {
        let mut pins = self.pins(cluster).await?;
        if let Some(adopter) = self.adopter {
            pins.extend(self.pins(adopter).await?);
        }
        Ok(pins)
    }

    pub(crate) async fn is_pinned(&self, table: TableKey) -> Result<bool, Error> {
        let mut pins = self.pins_on(table.cluster).await?.into_iter().filter_map(|it| it.1);
        Ok(pins.any(|it| it.table == table.id))
    }

    /// The time from which the table's objects must stay; `u64::MAX` without a pin. It fails if a pin is unreadable.
    pub async fn pinned_micros(&self, table: TableKey) -> Result<u64, Error> {
        let mut micros = u64::MAX;
        for (path, pin) in self.pins_on(table.cluster).await? {
            let pin = pin.ok_or_else(|| Error::UnreadablePin(path.clone()))?;
            if pin.table == table.id && !planted::has(Bug::IgnorePins) {
                match self.get(&path).await {
                    Ok(_) | Err(Error::Missing { .. }) => micros = micros.min(pin.from_micros),
                    Err(error @ Error::Store { .. }) => return Err(error),
                    Err(_) => return Err(Error::UnreadablePin(path)),
                }
            }
        }
        Ok(micros)
    }

    pub(crate) async fn unpin(&self, cluster: ClusterId, owner: &Owner) -> Result<(), Error> {
        let pins = self.pins(cluster).await?.into_iter();
        let own = pins.filter(|(_, pin)| pin.as_ref().is_some_and(|it| it.owner == *owner));
        self.delete_all(own.map(|(path, _)| path).collect()).await
    }
}
