//! Compares transactions of two Puts with a single Put, one request at a time and in turns.

use std::time::{Duration, Instant};

use forebay_core::item::{Item, ItemRef};
use forebay_core::key::KeyBuf;
use forebay_net::client::Table;
use hdrhistogram::Histogram;

use super::books::{BALANCE, TRANSFERS};
use super::percentiles;
use super::teller::key;

const NAMES: [&str; 3] = ["Put", "one partition", "two partitions"];
/// Lets the last step of a transaction, which follows its response, finish before the next request.
const PAUSE: Duration = Duration::from_millis(2);

/// Prints each kind's latency, and its median relative to a Put's.
pub(super) async fn compare(table: &Table, duration: Duration) -> Result<(), String> {
    let [first, near, far] = &items(table).ok_or("the table needs at least two partitions")?;
    let mut histograms = NAMES.map(|_| Histogram::<u64>::new(3).expect("three digits are valid"));
    let began = Instant::now();
    while began.elapsed() < duration {
        for (second, histogram) in [None, Some(near), Some(far)].into_iter().zip(&mut histograms) {
            let (sent, put) = (Instant::now(), table.put(first));
            match second {
                None => drop(put.send().await.map_err(|error| error.to_string())?),
                Some(second) => {
                    let both =
                        table.client().transact_write().action(put).action(table.put(second));
                    both.send().await.map_err(|error| error.to_string())?;
                }
            }
            histogram.record(sent.elapsed().as_micros() as u64).expect("the histogram grows");
            tokio::time::sleep(PAUSE).await;
        }
    }
    let median = |histogram: &Histogram<u64>| histogram.value_at_quantile(0.5) as f64;
    for (name, histogram) in NAMES.iter().zip(&histograms) {
        let ratio = median(histogram) / median(&histograms[0]);
        println!("  {name:<15}{}; {ratio:.2} times a Put's median", percentiles(histogram));
    }
    Ok(())
}

/// An empty account, another in its partition, and one in a different partition.
fn items(table: &Table) -> Option<[Item; 3]> {
    let description = table.description();
    let mut candidates = (0..100_000).filter_map(|number| {
        let item = key(&format!("latency/{number}")).with(BALANCE, 0).with(TRANSFERS, 0);
        let (bytes, mut encoded) = (item.to_bytes().ok()?, KeyBuf::new());
        let schema = &description.schema;
        schema
            .extract_from_item(&description.hash_seed, ItemRef::trusted(&bytes), &mut encoded)
            .ok()?;
        Some((description.partition_of(encoded.as_key().hash()).group, item))
    });
    let (home, first) = candidates.next()?;
    let (_, near) = candidates.find(|(group, _)| *group == home)?;
    let (_, far) = candidates.find(|(group, _)| *group != home)?;
    Some([first, near, far])
}
