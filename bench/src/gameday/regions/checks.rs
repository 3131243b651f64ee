//! The checks at the end of `gameday --regions`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use forebay_core::global::{Content, Version, Versioned};
use forebay_core::item::ItemRef;
use forebay_core::key::KeyBuf;
use forebay_core::message::{ChangeRequest, GlobalRequest, Kind, PartitionRequest};
use forebay_net::client::{ClientError, Item, ShardLink, Table, Value};
use tokio::runtime::Runtime;

use super::NAMES;
use super::writers::{Ledger, key};
use crate::fleet::site::Site;
use crate::gameday::TABLE;
use crate::gameday::verify::{Check, until};

const FORGED: &str = "forged";

async fn scan(table: &Table) -> Result<BTreeMap<String, Item>, ClientError> {
    let (mut items, mut found) = (table.scan().consistent(true).items(), BTreeMap::new());
    while let Some(item) = items.next().await? {
        found.insert(item.get("id").and_then(Value::as_str).unwrap_or_default().to_owned(), item);
    }
    Ok(found)
}

/// Also returns the number of items.
pub(super) fn converged(runtime: &Runtime, tables: &[Table], ledger: &Ledger) -> (Check, u64) {
    let compare = || {
        let scans =
            tables.iter().map(|table| runtime.block_on(scan(table)).map_err(|it| it.to_string()));
        let scans = scans.collect::<Result<Vec<_>, _>>()?;
        for (region, items) in NAMES.iter().zip(&scans) {
            if let Some((key, exists)) =
                ledger.iter().find(|(key, exists)| items.contains_key(*key) != **exists)
            {
                return Err(format!(
                    "{region} {} {key}",
                    if *exists { "lacks" } else { "has the deleted" }
                ));
            }
            if let Some(key) = items
                .keys()
                .chain(scans[0].keys())
                .find(|key| items.get(*key) != scans[0].get(*key))
            {
                return Err(format!("{region} differs from {} in {key}", NAMES[0]));
            }
        }
        Ok(scans[0].len() as u64)
    };
    let items = until("waiting for the regions to converge", compare).map_err(|it| it.to_string());
    let deleted = ledger.values().filter(|exists| !**exists).count();
    let detail = |items| {
        format!(
            "each has the same {items} items, with every acknowledged one and none of {deleted} deleted ones"
        )
    };
    (Check::of("The regions converge", items.clone().map(detail)), items.unwrap_or(0))
}

fn verify(site: &Site) -> Result<String, String> {
    site.forebay(&format!("replicas verify {TABLE} --node NODE")).map_err(|it| it.to_string())
}

pub(super) fn verified(sites: &[Site]) -> Check {
    let verified = sites.iter().try_for_each(|site| verify(site).map(drop));
    Check::of(
        "Verification finds no difference",
        verified.map(|()| "each region compared itself with both others".to_owned()),
    )
}

/// Gives the first region a write that the second never made, and waits for the third to notice.
pub(super) fn forgery(runtime: &Runtime, sites: &[Site], tables: &[Table]) -> Check {
    let (description, origin) = (tables[0].description(), tables[1].description().id.0);
    let (item, mut encoded, mut value) =
        (key(FORGED).to_bytes().expect("it is small"), KeyBuf::new(), Vec::new());
    let extracted = description.schema.extract_from_item(
        &description.hash_seed,
        ItemRef::trusted(&item),
        &mut encoded,
    );
    extracted.expect("it has the key");
    let version = Version {
        time_micros: UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64,
        origin,
    };
    Versioned { version, content: Content::Item(&item) }.encode(&mut value);
    let rows = vec![(encoded.as_bytes().to_vec(), value)];
    let request =
        PartitionRequest::Global(Box::new(GlobalRequest::Replicate { peer: origin, rows }));
    let request = ChangeRequest::Partition(
        description.partition_of(encoded.as_key().hash()).group.0,
        request,
    );
    let forge = async || {
        for shard in sites[0].shards() {
            let response = ShardLink::new(shard, Arc::default()).change(&request).await;
            if response.is_ok_and(|it| it.parts().0 == Kind::ChangeReply as u16) {
                return Ok(());
            }
        }
        Err("no shard leads the partition".to_owned())
    };
    let notice = || {
        let _ = verify(&sites[2]);
        let replicas = runtime.block_on(tables[2].replicas()).map_err(|it| it.to_string())?;
        match &Vec::from_iter(
            replicas.iter().filter_map(|it| Some((it, it.first_difference.as_ref()?))),
        )[..]
        {
            [(it, first)]
                if it.region == NAMES[0] && it.differences == 1 && first.contains(FORGED) =>
            {
                Ok((*first).clone())
            }
            _ => Err(format!("{replicas:?}")),
        }
    };
    let found = until("forging", || runtime.block_on(forge()))
        .and_then(|()| until("waiting for the difference", notice));
    Check::of("A forged difference is found", found.map_err(|it| it.to_string()))
}
