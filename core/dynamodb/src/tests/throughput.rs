//! On-demand maxima, warm throughput and `SSESpecification`.

use forebay_core::table::{TableSettings, Throughput};

use super::indexes::{change, index, stored, with_index};
use super::replies::totals;
use super::*;

#[test]
fn an_update_changes_only_the_units_that_it_names() {
    let update = |current: &TableSettings, more: Value| {
        let update = merged(json!({ "IndexName": "by-age" }), &more);
        let indexes = json!({ "GlobalSecondaryIndexUpdates": [{ "Update": update }] });
        change("UpdateTable", current, &merged(indexes, &more))
    };
    let warm = |units: u64| json!({ "WarmThroughput": { "WriteUnitsPerSecond": units } });
    let mut settings = with_index(index(false));
    for more in [
        json!({ "OnDemandThroughput": { "MaxReadRequestUnits": 5, "MaxWriteRequestUnits": 7 } }),
        warm(9000),
        json!({ "OnDemandThroughput": { "MaxReadRequestUnits": -1 } }),
    ] {
        settings = stored(&update(&settings, more));
    }
    let expected = Throughput { on_demand_max: [0, 7], warm: [0, 9000], warm_partitions: 0 };
    assert_eq!([None, Some("by-age")].map(|it| settings.throughput(it)), [expected; 2]);
    update(&settings, warm(8999)).assert_invalid("decreasing WarmThroughput is not supported");
    assert_eq!(update(&settings, warm(1_000_001)).error().1, "LimitExceededException");
}

#[test]
fn warm_throughput_is_updating_while_a_partition_is_too_wide() {
    let mut settings = TableSettings::default();
    settings.set_throughput(None, Throughput { warm_partitions: 2, ..Throughput::default() });
    for (border, status) in [(1 << 63, "ACTIVE"), (1 << 62, "UPDATING")] {
        let mut script = change("DescribeTable", &settings, &json!({}));
        script.reply(0, totals(0, 0, None, Some(border))).reply(0, totals(0, 0, None, None));
        assert_eq!(script.response().1["Table"]["WarmThroughput"]["Status"], status);
    }
}

#[test]
fn production_neither_accepts_nor_describes_encryption() {
    let mut settings = TableSettings::default();
    let request = |is_enabled: bool| json!({ "SSESpecification": { "Enabled": is_enabled } });
    change("UpdateTable", &settings, &request(true)).assert_invalid("does not support encryption");
    assert_eq!(stored(&change("UpdateTable", &settings, &request(false))).extended, None);
    settings.set_kms_key("arn:from-dev".to_owned());
    let mut script = change("DescribeTable", &settings, &json!({}));
    let (status, body) = script.reply(0, totals(0, 0, None, None)).response();
    assert_eq!((status, body["Table"].get("SSEDescription")), (200, None));
}
