//! Schedules the copies that the partitions led here owe to other regions.

use std::collections::{BTreeMap, BTreeSet};

use forebay_archive::Throttle;
use futures_util::stream::FuturesUnordered;

use super::{Shipper, Task};
use crate::runtime::client::{Client, RETRY_PAUSE};
use crate::runtime::led::Led;

/// Copies at once to one peer. Each has its own share, so that one that is cut off keeps no other waiting.
const SCANS_MAX: usize = 4;

/// Never returns.
pub(crate) async fn run(client: &Client, led: &Led, shipper: &Shipper, throttle: &Throttle) {
    let (inbox, mut tasks) = (led.subscribe(), FuturesUnordered::new());
    let (mut owed, mut running) = (BTreeMap::new(), BTreeSet::<(u64, u64)>::new());
    loop {
        for group in inbox.take() {
            match led.get(group).ok().filter(|it| Shipper::copies(it).next().is_some()) {
                Some(partition) => owed.insert(group, partition),
                None => owed.remove(&group),
            };
        }
        for task in owed.values().flat_map(|it| Shipper::copies(it)) {
            let (Task::Copy(key), Ok(partition)) = (task, led.get(task.group())) else { continue };
            if running.iter().filter(|it| it.1 == key.1).count() < SCANS_MAX && running.insert(key)
            {
                tasks.push(async move {
                    match shipper.work(client, throttle, &partition, task).await {
                        Ok(reported) => reported.into_iter().for_each(|it| _ = led.update(it)),
                        // Another region's outage shows as that peer's lag.
                        Err(_) => client.runtime.sleep(RETRY_PAUSE * 10).await,
                    }
                    key
                });
            }
        }
        if let Some(key) = inbox.or_next(&mut tasks).await {
            running.remove(&key);
        }
    }
}
