//! Heartbeats: one object for each pump and interval, which vouches for all its idle partitions (**Rule (idle)**).
//!
//! ```text
//!   records ── write ── tick ┊ · · · · · · · · · · · ┊ write ── tick ──►
//!   heartbeats               └─► ──► ──► ──► ──► ──► ┘ from here on, the records prove the idle times too
//! ```
//!
//! Heartbeats with the same random number in their names form a *series*, of which only the newest counts. A pump begins
//! a new series when a partition leaves. If no records follow a partition's last heartbeat, as before a gap, maintenance
//! keeps that entry in the table's own folder.
//!
//! A heartbeat only adds restorable times. Indexes, snapshots and backups rest on records alone.

use std::collections::BTreeMap;
use std::rc::Rc;

use forebay_core::planted::{self, Flaw};

use crate::archive::Archive;
use crate::error::Error;
use crate::format::{Heartbeat, Heartbeats, Idle};
use crate::layout::{ClusterId, Folder, Name, TableKey};

/// A reader lists again if maintenance deletes a heartbeat under it.
const LISTINGS_MAX: usize = 4;

fn folder(cluster: ClusterId) -> String {
    format!("{cluster}/heartbeats")
}

impl Archive {
    /// Stores a heartbeat, none of whose claims is later than `micros`. That time must rise within a series.
    pub async fn put_heartbeat(
        &self,
        cluster: ClusterId,
        (series, micros): (u64, u64),
        heartbeat: &Heartbeat,
    ) -> Result<(), Error> {
        let name = Name { micros, random: series };
        self.put_json(&format!("{}/{name}", folder(cluster)), heartbeat).await
    }

    /// A cluster's heartbeats that reach `from_micros`. Read them before the segments, which precede their heartbeats.
    pub async fn heartbeats(
        &self,
        cluster: ClusterId,
        from_micros: u64,
    ) -> Result<Rc<Heartbeats>, Error> {
        let heartbeats = Rc::new(self.heartbeats_in(folder(cluster), from_micros).await?);
        self.last_heartbeats.replace(Rc::clone(&heartbeats));
        Ok(heartbeats)
    }

    /// Those that maintenance has kept for one table. Read them after the cluster's, from which they come.
    pub(crate) async fn kept_heartbeats(&self, table: TableKey) -> Result<Heartbeats, Error> {
        self.heartbeats_in(table.folder(Folder::Heartbeats), 0).await
    }

    async fn heartbeats_in(&self, folder: String, from_micros: u64) -> Result<Heartbeats, Error> {
        let cached = Rc::clone(&self.last_heartbeats.borrow());
        let mut listings = 0;
        'list: loop {
            let mut found = Heartbeats { folder: folder.clone(), ..Heartbeats::default() };
            listings += 1;
            let names = self.names(&folder).await?.into_iter().rev();
            for name in names.take_while(|it| it.micros >= from_micros) {
                let known = cached.newest.iter().find(|it| it.0 == name && cached.folder == folder);
                if found.newest.iter().any(|(newer, _)| newer.random == name.random) {
                    found.replaced.push(name);
                } else if let Some(known) = known {
                    found.newest.push(known.clone());
                } else {
                    match self.get_json(&format!("{folder}/{name}")).await {
                        Ok(heartbeat) => found.newest.push((name, Rc::new(heartbeat))),
                        Err(Error::Missing { .. }) if listings < LISTINGS_MAX => continue 'list,
                        Err(Error::Missing { .. }) => {}
                        Err(error @ Error::Corrupt { .. }) => {
                            found.corrupt.push((name, error.to_string()))
                        }
                        Err(error) => return Err(error),
                    }
                }
            }
            return Ok(found);
        }
    }

    /// Deletes the heartbeats from before `before_micros`. It first keeps, in their tables' folders, the claims that no
    /// later heartbeat repeats and that `is_proved` does not find in the records (**Rule (retention)**). Returns those
    /// tables.
    pub async fn prune_heartbeats(
        &self,
        cluster: ClusterId,
        heartbeats: &Heartbeats,
        before_micros: u64,
        is_proved: impl Fn(u64, &Idle) -> bool,
    ) -> Result<Vec<u64>, Error> {
        let (mut repeated, mut kept) = (BTreeMap::new(), BTreeMap::<u64, Vec<Idle>>::new());
        for (name, heartbeat) in &heartbeats.newest {
            for (&table, claims) in &heartbeat.tables {
                for idle in claims {
                    let known = repeated.entry((idle.run, idle.mark.hash)).or_insert(0);
                    if name.micros < before_micros
                        && *known < idle.until_micros
                        && !is_proved(table, idle)
                        && !planted::has(Flaw::DropLastHeartbeat)
                    {
                        kept.entry(table).or_default().push(idle.clone());
                    }
                    *known = idle.until_micros.max(*known);
                }
            }
        }
        let tables = kept.keys().copied().collect();
        for (id, claims) in kept {
            let name = self.name_at(claims.iter().map(|it| it.until_micros).max().unwrap_or(0));
            let heartbeat = Heartbeat { interval_micros: 0, tables: [(id, claims)].into() };
            self.put_json(&TableKey { cluster, id }.path(Folder::Heartbeats, name), &heartbeat)
                .await?;
        }
        let Heartbeats { folder, newest, replaced, corrupt } = heartbeats;
        let names = replaced.iter().copied().chain(corrupt.iter().map(|it| it.0));
        let old = names.chain(newest.iter().map(|it| it.0)).filter(|it| it.micros < before_micros);
        self.delete_all(old.map(|name| format!("{folder}/{name}")).collect()).await?;
        Ok(tables)
    }

    /// Deletes the heartbeats of a folder that has no tables left.
    pub async fn clear_heartbeats(&self, cluster: ClusterId) -> Result<(), Error> {
        self.clear(&folder(cluster)).await
    }
}
