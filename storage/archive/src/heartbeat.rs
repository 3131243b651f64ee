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

use forebay_core::changes::feed::Event;
use forebay_core::planted::{self, Bug};

use crate::archive::Archive;
use crate::error::Error;
use crate::folders::ClusterFolder;
use crate::format::{Heartbeat, Heartbeats, Idle, KeyError, Section};
use crate::layout::{ClusterId, Folder, Name, TableKey};
use crate::run::Window;

/// A reader lists again if maintenance deletes a heartbeat under it.
const LISTINGS_MAX: usize = 4;

fn folder(cluster: ClusterId) -> String {
    format!("{cluster}/heartbeats")
}

/// The times for which the claims deny a change that a segment's body has: its clock had fallen since the heartbeat.
#[must_use]
pub fn contradicted(claims: &[Idle], body: &[u8]) -> Option<Window> {
    let mut found: Option<Window> = None;
    for section in Section::parse_all(body)? {
        let mut changes = Vec::new();
        for record in section.records() {
            // A new run reflects deletions that have no records.
            let begin = record.control().filter(|it| it.event == Event::Begin(None));
            changes.extend(begin.map(|it| (it.range.first().as_bytes().to_vec(), record)));
            changes.extend(record.writes().map(|write| (write.key.to_vec(), record)));
        }
        changes.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        for Idle { mark, range, until_micros, .. } in claims {
            let first = changes.partition_point(|it| it.0.as_slice() < range.first().as_bytes());
            for (_, record) in changes[first..].iter().take_while(|it| range.contains(&it.0)) {
                let (from_micros, until_micros) = (record.effective_micros(), *until_micros);
                if record.time_micros() > mark.time_micros && from_micros <= until_micros {
                    let window = found.get_or_insert(Window { from_micros, until_micros });
                    window.from_micros = window.from_micros.min(from_micros);
                    window.until_micros = window.until_micros.max(until_micros);
                }
            }
        }
    }
    found
}

impl ClusterFolder<'_> {
    /// Stores a heartbeat, none of whose claims is later than `micros`. That time must rise within a series.
    pub async fn put_heartbeat(
        self,
        (series, micros): (u64, u64),
        heartbeat: &Heartbeat,
    ) -> Result<(), Error> {
        let name = Name { micros, random: series };
        self.store.put_json(&format!("{}/{name}", folder(self.cluster)), heartbeat).await
    }

    /// Deletes the heartbeats from before `before_micros`. It first keeps, in their tables' folders, the claims that no
    /// later heartbeat repeats and that `is_proved` does not find in the records (**Rule (retention)**). Returns those
    /// tables.
    pub async fn prune_heartbeats(
        self,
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
                        && !planted::has(Bug::DropLastHeartbeat)
                    {
                        kept.entry(table).or_default().push(idle.clone());
                    }
                    *known = idle.until_micros.max(*known);
                }
            }
        }
        let tables = kept.keys().copied().collect();
        for (id, claims) in kept {
            let name =
                self.store.name_at(claims.iter().map(|it| it.until_micros).max().unwrap_or(0));
            let heartbeat = Heartbeat { interval_micros: 0, tables: [(id, claims)].into() };
            let table = TableKey { cluster: self.cluster, id };
            self.store.put_json(&table.path(Folder::Heartbeats, name), &heartbeat).await?;
        }
        let Heartbeats { folder, newest, replaced, corrupt } = heartbeats;
        let names = replaced.iter().copied().chain(corrupt.iter().map(|it| it.0));
        let old = names.chain(newest.iter().map(|it| it.0)).filter(|it| it.micros < before_micros);
        self.store.delete_all(old.map(|name| format!("{folder}/{name}")).collect()).await?;
        Ok(tables)
    }

    /// Deletes the heartbeats of a folder that has no tables left.
    pub async fn clear_heartbeats(self) -> Result<(), Error> {
        self.store.clear(&folder(self.cluster)).await
    }
}

impl Archive {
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

    /// All claims for one table that reach `from_micros`.
    pub async fn idle_claims(&self, table: TableKey, from_micros: u64) -> Result<Vec<Idle>, Error> {
        let shared = self.heartbeats(table.cluster, from_micros).await?;
        let kept = self.heartbeats_in(table.folder(Folder::Heartbeats), from_micros).await?;
        let claims = shared.of(table.id).chain(kept.of(table.id));
        Ok(claims.filter(|it| it.until_micros >= from_micros).cloned().collect())
    }

    /// The heartbeats that maintenance has kept for one table. Read them after the cluster's, from which they come.
    pub(crate) async fn kept_heartbeats(&self, table: TableKey) -> Result<Heartbeats, Error> {
        self.heartbeats_in(table.folder(Folder::Heartbeats), 0).await
    }

    async fn heartbeats_in(&self, folder: String, from_micros: u64) -> Result<Heartbeats, Error> {
        let cached = Rc::clone(&self.last_heartbeats.borrow());
        let mut listings = 0;
        'list: loop {
            let mut found = Heartbeats { folder: folder.clone(), ..Heartbeats::default() };
            listings += 1;
            let names = self.store.names(&folder).await?.into_iter().rev();
            for name in names.take_while(|it| it.micros >= from_micros) {
                let known = cached.newest.iter().find(|it| it.0 == name && cached.folder == folder);
                if found.newest.iter().any(|(newer, _)| newer.random == name.random) {
                    found.replaced.push(name);
                } else if let Some(known) = known {
                    found.newest.push(known.clone());
                } else {
                    match self.store.get_json(&format!("{folder}/{name}")).await {
                        Ok(heartbeat) => found.newest.push((name, Rc::new(heartbeat))),
                        Err(Error::Missing { .. }) if listings < LISTINGS_MAX => continue 'list,
                        Err(Error::Missing { .. }) => {}
                        // All tables share it, so one from before the cluster key must not block them or its deletion.
                        Err(
                            error @ (Error::Corrupt { .. }
                            | Error::Key { source: KeyError::Unencrypted, .. }),
                        ) => found.corrupt.push((name, error.to_string())),
                        Err(error) => return Err(error),
                    }
                }
            }
            return Ok(found);
        }
    }
}
