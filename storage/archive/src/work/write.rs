//! Writes a range's merged items as chunks. Attempts at a task use the same names, so a killed one abandons nothing.

use forebay_core::routing::{KeyRange, Separator};
use xxhash_rust::xxh3::xxh3_128_with_seed;

use crate::archive::Archive;
use crate::chunks::{Chunks, Listed};
use crate::error::Error;
use crate::format::json;
use crate::replay::Items;
use crate::totals::Totals;
use crate::transfers::Uploads;

/// Writes the items, which have these keys, as new ranges in `parent`. Returns them, and their stored size.
/// Another `salt` gives other names.
pub(super) async fn write_chunks(
    archive: &Archive,
    items: &mut Items,
    keys: &KeyRange,
    (parent, salt): (&str, u64),
    bytes_max: u64,
) -> Result<(Vec<Chunks>, u64), Error> {
    let between = |first: &Separator, end| KeyRange::new(first.clone(), end).expect("keys ascend");
    let (mut uploads, mut ranges) = (Uploads::new(archive, true), Vec::new());
    let (mut first, mut written) = (keys.first().clone(), Totals::default());
    let mut next = items.next_batch().await?;
    while next.is_some() {
        let folder = format!("{parent}/{:032x}", xxh3_128_with_seed(first.as_bytes(), salt));
        let is_begun = !archive.store.list(&folder).await?.is_empty();
        let store = |path: String| {
            async move |body: &[u8]| archive.store.put_repeatable(&path, body, is_begun).await
        };
        let mut range =
            Chunks { folder, numbers: 0..0, keys: between(&first, None), bytes: 0, has_list: true };
        let mut list = Vec::new();
        while let Some(batch) = next.take_if(|_| range.bytes < bytes_max) {
            let totals = items.totals() - std::mem::replace(&mut written, items.totals());
            uploads.put_with(batch.into_bytes(), store(range.path(range.numbers.end))).await?;
            next = items.next_batch().await?;
            let end = match next.as_ref().and_then(|it| it.iter().next()) {
                Some((key, _)) => Some(Separator::from_bytes(key).expect("a key is a separator")),
                None => keys.end().cloned(),
            };
            list.push(Listed { keys: between(&first, end.clone()), totals });
            range.keys = between(range.keys.first(), end.clone());
            (range.numbers.end, range.bytes) = (range.numbers.end + 1, range.bytes + totals.bytes);
            first = end.unwrap_or(first);
        }
        uploads.put_with(json::encode(&list), store(format!("{}/list", range.folder))).await?;
        ranges.push(range);
    }
    Ok((ranges, uploads.finish().await?))
}
