//! Reads and changes a table's [features](forebay_core::table::Features): global indexes, TTL and stream.

use std::time::Duration;

use forebay_core::admission::Quota;
use forebay_core::derived::stream::{RETENTION_MICROS, RETENTION_MICROS_MIN, label};
use forebay_core::item::{Item, ItemRef};
use forebay_core::message::{
    ArchivedSettingsReply, ConfigureTableRequest, ConfigureTarget, DescribeSettingsRequest,
    ErrorCode, Kind, SettingsReply,
};
use forebay_core::table::{
    self, DeletedBase, IndexSchema, KeySchema, Projected, StreamView, TableRecord, TableSettings,
};

use super::Client;
use super::deadline::Deadline;
use super::error::{ClientError, ProtocolError, UnknownCause};
use super::table::Table;

/// The pause between two requests for something that the client waits for.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A secondary index's definition and state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IndexDescription {
    /// Unique in its table.
    pub name: String,
    /// The same as `key`, unless that [has several attributes](IndexSchema::is_multi_attribute) in one part.
    pub schema: KeySchema,
    /// Items that lack one of these attributes are not in the index.
    pub key: IndexSchema,
    /// What it holds besides its own and the table's key attributes.
    pub projected: Projected,
    /// It was created with its table, and has the table's partition key.
    pub is_local: bool,
    /// Its first backfill is complete, so it serves reads.
    pub is_ready: bool,
    /// The progress of its first backfill; 100 once it is ready.
    pub backfill_percent: u8,
}

impl IndexDescription {
    /// Whether it is a vector index. Only the DynamoDB API reads one, and its `schema` and `key` are opaque.
    #[must_use]
    pub fn is_vector(&self) -> bool {
        self.key.vector().is_some()
    }
}

pub(super) fn invalid(message: String) -> ClientError {
    ClientError::refused(ErrorCode::InvalidRequest, message)
}

impl Table {
    /// Adds a global index with the table's capacity, and starts its backfill. See [`Table::wait_for_index`].
    ///
    /// The name must be free, except that it takes the place of a global index that an import has added.
    pub async fn add_index(
        &self,
        name: &str,
        schema: KeySchema,
        projected: Projected,
    ) -> Result<(), ClientError> {
        self.add_index_with_key(name, schema.into(), projected).await
    }

    /// The same for a key of up to four partition and four sort attributes.
    pub async fn add_index_with_key(
        &self,
        name: &str,
        schema: IndexSchema,
        projected: Projected,
    ) -> Result<(), ClientError> {
        let wanted = table::Index {
            name: name.to_owned(),
            schema,
            projected,
            is_local: false,
            declared_capacity: None,
        };
        // None without an imported index of this name.
        let is_identical = |settings: &TableSettings| {
            let index = settings.features.index(name).filter(|it| !it.is_local);
            let index = index.filter(|_| settings.imported_indexes.contains(name))?;
            Some(index.schema == wanted.schema && index.projected == wanted.projected)
        };
        let (record, mut planned) = self.settings().await?;
        if is_identical(&planned) == Some(false) {
            // An invalid replacement must not cost the imported index.
            planned.features.indexes.retain(|index| index.name != name);
            planned.features.indexes.push(wanted.clone());
            planned.features.validate(&record.schema).map_err(invalid)?;
            self.drop_index(name).await?;
        }
        self.configure(|record, settings| {
            if is_identical(settings) != Some(true) {
                let declared_capacity = settings.declared_capacity.or(record.capacity);
                settings
                    .features
                    .indexes
                    .push(table::Index { declared_capacity, ..wanted.clone() });
            }
            settings.imported_indexes.remove(name);
            Ok(())
        })
        .await
    }

    /// Lists the global, local and vector indexes.
    pub async fn indexes(&self) -> Result<Vec<IndexDescription>, ClientError> {
        let (_, TableSettings { features, feature_state, .. }) = self.settings().await?;
        let describe = |table::Index { name, schema: key, projected, is_local, .. }| {
            let state = feature_state.indexes.get(&name).cloned().unwrap_or_default();
            let is_ready = state.is_ready();
            let backfill_percent = if is_ready { 100 } else { state.progress.percent };
            let schema = key.clone().into();
            IndexDescription { name, schema, key, projected, is_local, is_ready, backfill_percent }
        };
        Ok(features.indexes.into_iter().map(describe).collect())
    }

    /// Waits, without a time limit, until an index is ready. Calls `on_progress` with each new backfill percentage.
    pub async fn wait_for_index(
        &self,
        name: &str,
        mut on_progress: impl FnMut(u8),
    ) -> Result<(), ClientError> {
        let mut reported = None;
        loop {
            let IndexDescription { is_ready, backfill_percent, .. } =
                self.describe_index(name).await?;
            if reported.replace(backfill_percent) != Some(backfill_percent) {
                on_progress(backfill_percent);
            }
            if is_ready {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Drops a global index.
    pub async fn drop_index(&self, name: &str) -> Result<(), ClientError> {
        self.configure(|_, settings| {
            if settings.features.index(name).ok_or_else(|| self.no_index(name))?.is_local {
                return Err(invalid(format!("index {name} is local, and cannot be dropped")));
            }
            settings.features.indexes.retain(|index| index.name != name);
            Ok(())
        })
        .await
    }

    /// The TTL attribute, if the table has one.
    pub async fn ttl(&self) -> Result<Option<String>, ClientError> {
        Ok(self.settings().await?.1.features.ttl_attribute)
    }

    /// Sets or clears the TTL attribute. An item expires when that is a number of seconds since 1970 that has passed.
    pub async fn set_ttl(&self, attribute: Option<&str>) -> Result<(), ClientError> {
        self.configure(|_, settings| {
            settings.features.ttl_attribute = attribute.map(str::to_owned);
            Ok(())
        })
        .await
    }

    /// What the stream's records hold, if a stream is enabled.
    pub async fn stream_view(&self) -> Result<Option<StreamView>, ClientError> {
        Ok(self.settings().await?.1.features.stream_view)
    }

    /// Enables the stream, or disables it with None, and waits until every partition has switched. A different view
    /// ends the current stream and starts a new one.
    pub async fn set_stream_view(&self, view: Option<StreamView>) -> Result<(), ClientError> {
        self.configure(|_, settings| {
            settings.features.stream_view = view;
            Ok(())
        })
        .await?;
        let (deadline, waited) = (self.deadline(), self.client().request_timeout);
        loop {
            let state = self.settings().await.map(|(_, settings)| settings.feature_state);
            if state.is_ok_and(|state| state.applied >= state.revision) {
                return Ok(());
            }
            if !deadline.pause(POLL_INTERVAL).await {
                return Err(ClientError::Unknown { cause: UnknownCause::Timeout { waited } });
            }
        }
    }

    /// How long the table's streams keep a record.
    pub async fn stream_retention(&self) -> Result<Duration, ClientError> {
        Ok(Duration::from_micros(self.settings().await?.1.stream_retention_micros()))
    }

    /// Sets that time, from 10 seconds to the default of 24 hours. Older records are deleted.
    pub async fn set_stream_retention(&self, retention: Duration) -> Result<(), ClientError> {
        let [min, max] = [RETENTION_MICROS_MIN, RETENTION_MICROS].map(Duration::from_micros);
        if !(min..=max).contains(&retention) {
            return Err(invalid(
                "a stream's retention is between 10 seconds and 24 hours".to_owned(),
            ));
        }
        let seconds = Some(retention.as_secs());
        self.configure(|_, settings| {
            settings.extended.get_or_insert_default().stream_retention_seconds = seconds;
            Ok(())
        })
        .await?;
        if self.stream_retention().await?.as_secs() != retention.as_secs() {
            return Err(invalid(
                "the cluster has not stored the retention; upgrade all its nodes".to_owned(),
            ));
        }
        Ok(())
    }

    pub(super) async fn describe_index(&self, name: &str) -> Result<IndexDescription, ClientError> {
        let found = self.indexes().await?.into_iter().find(|index| index.name == name);
        found.ok_or_else(|| self.no_index(name))
    }

    fn no_index(&self, name: &str) -> ClientError {
        invalid(format!("table {} has no index {name}", self.name()))
    }

    #[doc(hidden)]
    pub async fn settings(&self) -> Result<(TableRecord, TableSettings), ClientError> {
        Ok(self.settings_and_time().await?.0)
    }

    /// With [the cluster's time](SettingsReply::NOW).
    pub(super) async fn settings_and_time(
        &self,
    ) -> Result<((TableRecord, TableSettings), Option<u64>), ClientError> {
        self.client().settings_and_time(self.name(), self.deadline()).await
    }

    /// Reads the settings and stores their next revision; starts again if another change came first.
    #[doc(hidden)]
    pub async fn configure(
        &self,
        change: impl Fn(&TableRecord, &mut TableSettings) -> Result<(), ClientError>,
    ) -> Result<(), ClientError> {
        self.configure_with(false, change).await
    }

    /// The same, where `enforce_capacity` makes the declared capacity the enforced one.
    #[doc(hidden)]
    pub async fn configure_with(
        &self,
        enforce_capacity: bool,
        change: impl Fn(&TableRecord, &mut TableSettings) -> Result<(), ClientError>,
    ) -> Result<(), ClientError> {
        let deadline = self.deadline();
        loop {
            let (record, mut settings) = self.settings().await?;
            change(&record, &mut settings)?;
            settings.revision += 1;
            let request = ConfigureTableRequest {
                table: ConfigureTarget::Existing(record.id.0),
                settings: &settings.add_to(Item::new()).to_bytes()?,
                enforce_capacity,
            };
            match self.client().call_system(&request, deadline).await {
                Err(error) if error.condition_failed() && deadline.pause(POLL_INTERVAL).await => {}
                stored => return stored.map(drop),
            }
        }
    }
}

impl Client {
    /// The quota that a table is under.
    #[doc(hidden)]
    pub async fn quota(&self, name: &str) -> Result<Option<Quota>, ClientError> {
        let received = self.call_system(&DescribeSettingsRequest { name }, self.deadline()).await?;
        let reply = received.message::<ArchivedSettingsReply<'_>>(Kind::SettingsReply);
        let item = ItemRef::validate(reply.map_err(ClientError::Protocol)?.table.get());
        Ok(item.ok().and_then(SettingsReply::quota))
    }

    /// The names of the internal tables that keep the streams of deleted tables.
    #[doc(hidden)]
    pub async fn deleted_streams(&self) -> Result<Vec<String>, ClientError> {
        let (mut names, mut next) = (Vec::new(), DeletedBase::lookup_name("", ""));
        loop {
            let ((record, settings), _) = match self.settings_and_time(&next, self.deadline()).await
            {
                Err(error) if error.code() == Some(ErrorCode::UnknownTable) => return Ok(names),
                found => found?,
            };
            let Some(base) = settings.deleted_base else { return Ok(names) };
            names.push(record.name);
            // A label has milliseconds.
            let earlier = base.streams.first().map_or(0, |it| it.created.saturating_sub(1000));
            next = DeletedBase::lookup_name(&base.name, &label(earlier));
        }
    }

    async fn settings_and_time(
        &self,
        name: &str,
        deadline: Deadline,
    ) -> Result<((TableRecord, TableSettings), Option<u64>), ClientError> {
        let request = DescribeSettingsRequest { name };
        let received = self.call_system(&request, deadline).await?;
        let reply = received.message::<ArchivedSettingsReply<'_>>(Kind::SettingsReply);
        let item = ItemRef::validate(reply.map_err(ClientError::Protocol)?.table.get()).ok();
        let read =
            |item| TableRecord::from_item(item).ok().zip(TableSettings::from_item(item).ok());
        let malformed = ProtocolError::Malformed { kind: Kind::SettingsReply as u16 };
        Ok((
            item.and_then(read).ok_or(ClientError::Protocol(malformed))?,
            item.and_then(SettingsReply::now_micros),
        ))
    }
}
