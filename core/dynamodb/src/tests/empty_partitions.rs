//! Queries and Scans over a model table, most of whose partitions are empty.

use forebay_core::item::Item;
use forebay_core::key::KeyBuf;
use forebay_core::message::{
    ArchivedQueryRequest, ArchivedScanRequest, Kind, PageBudget, PageReply,
};
use forebay_core::routing::{BoundaryQuery, KeyRange, Separator};

use super::*;
use crate::native::access;

const PARTITIONS: usize = 130;

/// Partition `n` has at most one item, whose sort key is `n`.
struct Model {
    /// Boundary `n` follows partition `n`.
    boundaries: Vec<Separator>,
    filled: Vec<usize>,
    /// MemDS knows only every so many boundaries. With 0, lookups fail.
    known_stride: usize,
    /// The partition that rejects probes.
    failing: Option<usize>,
}

fn item(sort: usize) -> Vec<u8> {
    Item::new().with("pk", "a").with("sk", sort as i64).to_bytes().unwrap()
}

fn encoded_key(sort: usize) -> KeyBuf {
    crate::operations::key::key_of_key(&table(1), &item(sort)).unwrap()
}

impl Model {
    fn new(operation: &str, filled: &[usize]) -> Model {
        let boundary = |at: usize| match operation {
            "Scan" => Separator::before_hash((at as u64 + 1) << 56),
            _ => Separator::behind_key(encoded_key(at).as_key()).unwrap(),
        };
        let boundaries = (0..PARTITIONS - 1).map(boundary).collect();
        Model { boundaries, filled: filled.to_vec(), known_stride: 1, failing: None }
    }

    fn look_up(&self, query: &[u8]) -> NativeReply {
        if self.known_stride == 0 {
            return error(ErrorCode::UnknownTable, "");
        }
        let known = || self.boundaries.iter().step_by(self.known_stride).cloned();
        let range_of = |key: &[u8]| {
            let first = known().rfind(|it| it.as_bytes() <= key).unwrap_or(Separator::START);
            KeyRange::new(first, known().find(|it| it.as_bytes() > key))
        };
        let (mut result, mut payload) = (Vec::new(), AlignedVec::new());
        assert!(BoundaryQuery::parse(query).unwrap().answer(range_of, &mut result));
        payload.extend_from_slice(&result);
        NativeReply {
            kind: Kind::LookupReply as u16,
            version: 1,
            payload,
            envelope: Default::default(),
        }
    }

    fn serve(&self, NativeRequest { kind, payload, budget, .. }: &NativeRequest) -> NativeReply {
        let mut page =
            PageReply { items: &[], count: 0, scanned_count: 0, resume: None, next_hash: None };
        let at;
        if *kind == Kind::Lookup {
            return self.look_up(payload);
        } else if *kind == Kind::Scan {
            at = (access::<ArchivedScanRequest<'_>>(payload).unwrap().hash_first.to_native() >> 56)
                as usize;
            page.next_hash = self.boundaries.get(at).map(Separator::hash);
        } else {
            let query = access::<ArchivedQueryRequest<'_>>(payload).unwrap();
            assert!(query.consistent);
            let passed = query
                .resume
                .as_ref()
                .map(|key| self.boundaries.partition_point(|it| it.as_bytes() < key.get()));
            if query.descending {
                at = passed.unwrap_or(PARTITIONS - 1);
                page.resume = self.boundaries[..at].last().map(Separator::as_bytes);
            } else {
                at = passed.map_or(0, |it| it + 1);
                page.resume = self.boundaries.get(at).map(|it| it.key_before().unwrap().as_bytes());
            }
        }
        let is_probe = *budget == Some(PageBudget::PROBE);
        if is_probe && self.failing == Some(at) {
            return error(ErrorCode::NotLeader, "");
        }
        let items = [&(item(at).len() as u32).to_le_bytes()[..], &item(at)].concat();
        if self.filled.contains(&at) {
            page = PageReply {
                items: if is_probe { &[] } else { &items },
                count: 1,
                scanned_count: 1,
                ..page
            };
        }
        super::with_bytes_read(reply(&page), 4096 * u64::from(page.count))
    }

    /// Checks the items, their order and their charge, and returns the number of sequential round trips.
    fn read(&self, operation: &str, is_forward: bool) -> usize {
        let mut body = json!({ "TableName": "things", "ConsistentRead": true, "ReturnConsumedCapacity": "TOTAL" });
        if operation == "Query" {
            body["KeyConditionExpression"] = "pk = :a".into();
            body["ExpressionAttributeValues"] = json!({ ":a": { "S": "a" } });
            body["ScanIndexForward"] = is_forward.into();
        }
        let (mut script, mut round_trips) = (Script::new(operation, &body), 0);
        while let Step::Submit(tasks) = &script.step {
            round_trips += 1;
            for (index, task) in tasks.clone().iter().enumerate().rev() {
                let Task::Send(request) = task else { panic!("{task:?}") };
                script.reply(index, self.serve(request));
            }
        }
        let mut expected = Vec::from_iter(self.filled.iter().map(|it| key(*it as u32)));
        if !is_forward {
            expected.reverse();
        }
        let (_, response) = script.response();
        assert_eq!(
            (&response["Items"], &response["LastEvaluatedKey"]),
            (&json!(expected), &Value::Null)
        );
        assert_eq!(
            response["ConsumedCapacity"]["CapacityUnits"].as_f64(),
            Some(expected.len().max(1) as f64)
        );
        round_trips
    }
}

const READS: [(&str, bool); 3] = [("Scan", true), ("Query", true), ("Query", false)];

#[test]
fn a_strong_read_crosses_128_empty_partitions_in_five_round_trips() {
    for (operation, is_forward) in READS {
        assert_eq!(Model::new(operation, &[]).read(operation, is_forward), 5);
        assert_eq!(Model::new(operation, &[0, PARTITIONS - 1]).read(operation, is_forward), 5 + 2);
    }
}

#[test]
fn outdated_boundaries_and_failed_probes_or_lookups_skip_no_item() {
    for (operation, is_forward) in READS {
        for (known_stride, failing) in
            [(0, None), (1, Some(40)), (1, Some(50)), (2, None), (7, None)]
        {
            let model = Model::new(operation, &[2, 17, 18, 40, 41, 99, 127]);
            Model { known_stride, failing, ..model }.read(operation, is_forward);
        }
    }
}
