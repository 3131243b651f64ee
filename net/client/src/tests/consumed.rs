//! Tests of consumed capacity.

use forebay_core::admission::Units;
use forebay_core::message::{BatchGetReply, BatchWriteReply, GetReply, Kind, PageReply};

use super::fake::{Act, Asked, FakeNode};
use super::{key, one_connection};
use crate::{BatchWrite, CapacityMeter};

/// Three half units for a read, eight for a write.
fn say(asked: &Asked) -> Act {
    let page = PageReply { items: &[], count: 0, scanned_count: 0, resume: None, next_hash: None };
    let (read, written) = (Units { halves: 3 }, Units { halves: 8 });
    match asked.kind {
        Kind::Get => asked.reply_with(&GetReply { item: None }, read),
        Kind::Scan => asked.reply_with(&page, read),
        Kind::BatchGet => asked.reply_with(&BatchGetReply { items: &[0; 4] }, read),
        Kind::BatchWrite => asked.reply_with(&BatchWriteReply { outcomes: vec![0] }, written),
        _ => asked.reply_with(&forebay_core::message::WriteReply { attributes: None }, written),
    }
}

#[tokio::test]
async fn who_asks_hears_what_each_operation_consumed_and_a_meter_adds_it_up() {
    let node = FakeNode::start(1, |asked| say(&asked)).await;
    let table = node.table(one_connection()).await;
    let (none, consumed) = table.get(&key(1)).send_with_consumed_capacity().await.unwrap();
    assert!(none.is_none() && consumed.is_complete);
    assert_eq!((&*consumed.table_name, consumed.capacity_units), ("tab", 1.5));
    assert_eq!((consumed.read_capacity_units, consumed.write_capacity_units), (1.5, 0.0));
    let (_, consumed) = table.put(&key(1)).send_with_consumed_capacity().await.unwrap();
    assert_eq!((consumed.read_capacity_units, consumed.write_capacity_units), (0.0, 4.0));

    let meter = CapacityMeter::new();
    let metered = table.metered(&meter);
    let mut items = metered.scan().items();
    assert_eq!(items.next().await.unwrap(), None);
    assert_eq!(metered.batch_get(&[key(1)]).send().await.unwrap().len(), 1);
    assert!(metered.batch_write(&[BatchWrite::Delete(key(1))]).await.unwrap()[0].is_ok());
    // Others that use the same client are not counted.
    table.get(&key(1)).send().await.unwrap();
    metered.client().table("tab").await.unwrap().get(&key(1)).send().await.unwrap();
    assert_eq!(meter.total(), 7.0);
    let by_table = meter.by_table();
    assert_eq!((by_table.len(), by_table[0].read_capacity_units), (1, 3.0));
}
