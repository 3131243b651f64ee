//! When each access key last signed a request. Routers report the keys that they have seen, and the leader dates them.
//!
//! A busy key's time is stored only once an hour, so a new leader may show a time that is up to an hour too early.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::ids::TableId;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;

use crate::cluster::items::{KEY_USES_KEY, json_item, key_use_key};
use crate::cluster::{Context, Credentials, Write};

const STORE_SECONDS: u64 = 3_600;

/// The last uses, by the keys' ids.
#[derive(Debug, Default)]
pub struct KeyUses(BTreeMap<String, Use>);

/// In Unix seconds.
#[derive(Debug, Default)]
struct Use {
    last: u64,
    stored: Option<u64>,
}

fn write(context: &mut Context, id: &str, item: Option<Vec<u8>>) {
    let (key, table) = (key_use_key(id), TableId(0));
    context.writes.push_back(Write { key, item, table, then: None, shows: false });
}

impl KeyUses {
    pub(crate) fn load(&mut self, id: String, unix_seconds: u64) {
        self.0.insert(id, Use { last: unix_seconds, stored: Some(unix_seconds) });
    }

    /// Records that these keys are in use, and forgets the revoked ones.
    pub fn note(
        &mut self,
        context: &mut Context,
        credentials: &Credentials,
        ids: &[String],
        now: Nanos,
    ) {
        let unix_seconds = context.unix_millis(now) / 1000;
        let keys = credentials.keys();
        let existing = BTreeSet::from_iter(keys.iter().map(|key| &key.info.id));
        for (id, revoked) in self.0.extract_if(.., |id, _| !existing.contains(id)) {
            if revoked.stored.is_some() {
                write(context, &id, None);
            }
        }
        for id in ids.iter().filter(|id| existing.contains(id)) {
            let known = self.0.entry(id.clone()).or_default();
            known.last = unix_seconds;
            let is_due = known.stored.is_none_or(|it| it.abs_diff(unix_seconds) >= STORE_SECONDS);
            if is_due && context.version() >= ClusterVersion::V18 {
                known.stored = Some(unix_seconds);
                write(context, id, json_item(KEY_USES_KEY, &(id, unix_seconds)));
            }
        }
    }

    /// The last use of each key that has one, in Unix seconds.
    pub fn all(&self) -> BTreeMap<String, u64> {
        self.0.iter().map(|(id, known)| (id.clone(), known.last)).collect()
    }
}
