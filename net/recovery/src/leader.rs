//! The steps on a replica that leads by force.

use forebay_archive::{Archive, ClusterId};
use forebay_control::audit::Log;
use forebay_control::recover::{
    Bytes, CatalogImage, RecoverAnswer, RecoverStep, ReplicaDetails, ReplicaId, Seal, TableImage,
};
use forebay_core::changes::rows::{self, TransactionRow};
use forebay_core::derived;
use forebay_core::ids::Ballot;
use forebay_core::routing::{KeyRange, PartitionRecord};
use forebay_core::table::to_json;
use forebay_core::transaction::locked_key;

use crate::nodes::Nodes;
use crate::{Error, Result};

/// A request has more only if it is one row.
const WRITE_BYTES: usize = 256 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Leader {
    pub(crate) id: ReplicaId,
    pub(crate) survivors: Vec<ReplicaId>,
    ballot: Ballot,
}

impl Leader {
    /// Returns once the replica has applied all survivors' entries.
    pub(crate) async fn force(
        nodes: &Nodes,
        id: ReplicaId,
        survivors: Vec<ReplicaId>,
        seen: Ballot,
    ) -> Result<Leader> {
        let step = RecoverStep::Force { replica: id, survivors: survivors.clone(), seen };
        match nodes.step(id.peer, step).await? {
            RecoverAnswer::Ballot(ballot) => Ok(Leader { id, survivors, ballot }),
            _ => Err(Error::Changed),
        }
    }

    /// Creates the record's only member.
    pub(crate) async fn create(
        nodes: &Nodes,
        record: PartitionRecord,
        table: Option<&TableImage>,
        seen: Ballot,
    ) -> Result<Leader> {
        let member = record.members.configuration.members()[0];
        let id = ReplicaId { group: record.group, member: member.id, peer: member.peer };
        let definition = Bytes(table.map(TableImage::to_bytes).unwrap_or_default());
        nodes.step(id.peer, RecoverStep::Create { record, definition }).await?;
        Leader::force(nodes, id, vec![id], seen).await
    }

    pub(crate) async fn write(&self, nodes: &Nodes, mut rows: &[(Bytes, Bytes)]) -> Result<()> {
        while !rows.is_empty() {
            let mut bytes = 0;
            let fitting = rows.iter().take_while(|(key, value)| {
                bytes += key.0.len() + value.0.len();
                bytes <= WRITE_BYTES
            });
            let step =
                RecoverStep::Write(self.id, self.ballot, rows[..fitting.count().max(1)].to_vec());
            let RecoverAnswer::Written(count) = nodes.step(self.id.peer, step).await? else {
                return Err(Error::Changed);
            };
            rows = rows.get(count..).unwrap_or_default();
        }
        Ok(())
    }

    /// Ends the partition's change log, as `forebay recover` does (**Rule (recovered runs)**), and waits until all
    /// writes are durable. `own` are the replica's details.
    pub(crate) async fn seal(
        &self,
        nodes: &Nodes,
        table: &TableImage,
        own: &ReplicaDetails,
        seal: Seal,
    ) -> Result<()> {
        let (group, features) = (self.id.group, &table.settings.feature_state);
        // A split's child without this row would take itself for new, and trust its indexes.
        let queue_state = if own.is_heir { b"null".to_vec() } else { Vec::new() };
        let mut rows =
            vec![(rows::state_key(group), Vec::new()), (rows::queue_state_key(group), queue_state)];
        let is_global = features.replicas.as_ref().is_some_and(|it| it.regions.has_peers());
        if (is_global || features.stream().is_some()) && !table.settings.is_closed() {
            rows.push((rows::config_key(group), rows::CONFIG_AWAITED.to_vec()));
        }
        if derived::kind_of(&table.record.name).is_none() {
            // **Rule (attempt floor).** The lost entries may have aborted any earlier attempt.
            let floor_micros = own.transaction_floor_micros.max(seal.floor_micros);
            rows.push((TransactionRow::Floor.key(group), floor_micros.to_le_bytes().to_vec()));
        }
        let seal = Seal { era: self.ballot.era(), ..seal };
        rows.push((rows::seal_key(group), to_json(&seal).into_bytes()));
        let rows =
            Vec::from_iter(rows.into_iter().map(|(key, it)| (Bytes(key.to_vec()), Bytes(it))));
        self.write(nodes, &rows).await?;
        self.flush(nodes).await
    }

    /// Waits until all its writes are durable.
    pub(crate) async fn flush(&self, nodes: &Nodes) -> Result<()> {
        let again = Leader::force(nodes, self.id, self.survivors.clone(), self.ballot).await?;
        if again == *self { Ok(()) } else { Err(Error::Changed) }
    }

    /// Stores the secrets that the replica's shard has kept.
    pub(crate) async fn write_secrets(&self, nodes: &Nodes) -> Result<()> {
        nodes.step(self.id.peer, RecoverStep::WriteSecrets(self.id, self.ballot)).await?;
        self.flush(nodes).await
    }

    /// Gives the system group what the archive has of its lost entries: newer access keys, and the last audit records,
    /// whose numbers must not be used again.
    pub(crate) async fn restore_system(
        &self,
        nodes: &Nodes,
        archive: &Archive,
        folder: ClusterId,
    ) -> Result<()> {
        let revision = archive.folder(folder).access_keys_revision().await?;
        let changes: Option<Vec<_>> = archive.folder(folder).access_list().await?;
        if changes.is_none()
            && let Some(keys) = archive.folder(folder).access_keys().await?
        {
            nodes
                .step(self.id.peer, RecoverStep::RestoreKeys(self.id, self.ballot, revision, keys))
                .await?;
        }
        // An issuer's keys can take 256 KiB, and a command is limited.
        for some in changes.unwrap_or_default().chunks(16) {
            nodes
                .step(self.id.peer, RecoverStep::RestoreAccess(self.id, self.ballot, some.to_vec()))
                .await?;
        }
        for log in Log::ALL {
            let Some((_, name)) = archive.folder(folder).audit_objects(log.name()).await?.pop()
            else {
                continue;
            };
            let records = archive.folder(folder).audit_records(log.name(), name).await?;
            let rows = records
                .iter()
                .filter_map(CatalogImage::audit_row)
                .map(|(key, it)| (Bytes(key), Bytes(it)));
            self.write(nodes, &Vec::from_iter(rows)).await?;
        }
        Ok(())
    }

    /// Copies a replica's receipts, which decide other partitions' transactions, and its locks within `locked`.
    pub(crate) async fn copy_transactions(
        &self,
        nodes: &Nodes,
        source: ReplicaId,
        locked: Option<&KeyRange>,
    ) -> Result<()> {
        let mut next = Some(Bytes(TransactionRow::Attempt(0).key(source.group).to_vec()));
        while let Some(from) = next {
            let page;
            (page, next) = nodes.read(source, from).await?;
            let moved = page.into_iter().filter_map(|(key, value)| {
                let row = rows::transaction_row(&key.0)?;
                let lock = locked_key(&key.0, &value.0)
                    .filter(|_| matches!(row, TransactionRow::Attempt(_)));
                let is_kept = lock.is_none_or(|key| locked.is_some_and(|it| it.contains(key)));
                is_kept.then(|| (Bytes(row.key(self.id.group).to_vec()), value))
            });
            self.write(nodes, &Vec::from_iter(moved)).await?;
        }
        Ok(())
    }

    pub(crate) async fn release(&self, nodes: &Nodes) -> Result<()> {
        nodes.step(self.id.peer, RecoverStep::Release(self.id, self.ballot)).await.map(drop)
    }
}
