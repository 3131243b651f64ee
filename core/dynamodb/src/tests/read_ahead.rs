//! A SELECT of many keys reads them together, and responds as if it had read one after another.

use forebay_core::item::{Item, Number};
use forebay_core::key::KeyBuf;
use forebay_core::limits::PAGE_ITEM_BYTES_MAX;
use forebay_core::message::{ArchivedQueryRequest, PageReply};
use forebay_core::random;

use super::*;
use crate::native::access;

/// For each partition key, the sizes that the shard reports for its items. Their sort keys count from 0.
struct Shard {
    sizes: Vec<Vec<usize>>,
    /// Reads of this partition key fail.
    failing: Option<usize>,
    rounds: usize,
    bytes_read: usize,
}

impl Shard {
    fn new(sizes: Vec<Vec<usize>>) -> Shard {
        Shard { sizes, failing: None, rounds: 0, bytes_read: 0 }
    }

    fn serve(&mut self, request: &NativeRequest) -> NativeReply {
        let query = access::<ArchivedQueryRequest<'_>>(&request.payload).unwrap();
        let name = str::from_utf8(&query.partition_key).unwrap();
        if self.failing == name.parse().ok() {
            return error(ErrorCode::NotLeader, name);
        }
        let (mut items, mut count, mut bytes, mut resume) = (Vec::new(), 0, 0, None);
        for (sort, size) in (0..).zip(&self.sizes[name.parse::<usize>().unwrap()]) {
            let mut key = KeyBuf::new();
            key.set(&table(1).hash_seed, name.as_bytes(), Number::from(sort).as_bytes()).unwrap();
            if query.resume.as_deref().is_some_and(|last| key.as_bytes() <= last) {
                continue;
            }
            let item = Item::new().with("pk", name).with("sk", sort).to_bytes().unwrap();
            items.extend([&(item.len() as u32).to_le_bytes()[..], &item].concat());
            (count, bytes) = (count + 1, bytes + size);
            if count == query.limit || bytes >= request.budget.unwrap().item_bytes_max as usize {
                resume = Some(key);
                break;
            }
        }
        self.bytes_read += bytes;
        let resume = resume.as_ref().map(KeyBuf::as_bytes);
        let page =
            PageReply { items: &items, count, scanned_count: count, resume, next_hash: None };
        with_bytes_read(reply(&page), bytes as u64)
    }

    /// Selects all partition keys, and replies to each round of requests in reverse order.
    fn select(&mut self, clause: &str, more: &Value) -> (u16, Value) {
        let keys = Vec::from_iter((0..self.sizes.len()).map(|it| format!("'{it:02}'"))).join(",");
        let statement = format!("SELECT * FROM things WHERE pk IN [{keys}] {clause}");
        let mut script =
            Script::new("ExecuteStatement", &merged(json!({ "Statement": statement }), more));
        while !matches!(script.step, Step::Respond(_)) {
            self.rounds += 1;
            for (index, request) in script.all_sent().iter().enumerate().rev() {
                script.reply(index, self.serve(request));
                assert_eq!(matches!(script.step, Step::Wait), index > 0);
            }
        }
        script.response()
    }

    /// The items of each page, and the read units of each range in it, if one item is read after another.
    fn expected_pages(&self, limit: usize) -> Vec<(Vec<Value>, usize)> {
        let (mut pages, mut page_bytes) = (vec![(Vec::new(), 0)], 0);
        for (name, sizes) in self.sizes.iter().enumerate() {
            let mut range_bytes = 0_usize;
            pages.last_mut().unwrap().1 += usize::from(sizes.is_empty());
            for (sort, size) in sizes.iter().enumerate() {
                let (items, units) = pages.last_mut().unwrap();
                items.push(
                    json!({ "pk": { "S": format!("{name:02}") }, "sk": { "N": sort.to_string() } }),
                );
                *units += (range_bytes + size).div_ceil(4096) - range_bytes.div_ceil(4096);
                (range_bytes, page_bytes) = (range_bytes + size, page_bytes + size);
                if items.len() == limit || page_bytes >= PAGE_ITEM_BYTES_MAX {
                    pages.push((Vec::new(), 0));
                    (range_bytes, page_bytes) = (0, 0);
                }
            }
        }
        pages
    }
}

#[test]
fn fifty_keys_take_two_round_trips() {
    for clause in ["AND sk = 0", ""] {
        let mut shard = Shard::new(vec![vec![1000]; 50]);
        let (_, body) = shard.select(clause, &json!({}));
        assert_eq!((body["Items"].as_array().unwrap().len(), shard.rounds), (50, 2), "{clause}");
    }
}

#[test]
fn keys_beyond_the_limit_or_the_megabyte_are_not_read() {
    for (size, more, bytes_read) in
        [(100, json!({ "Limit": 7 }), 700), (300_000, json!({}), 1_200_000)]
    {
        let mut shard = Shard::new(vec![vec![size]; 50]);
        assert!(shard.select("AND sk = 0", &more).1["NextToken"].is_string());
        assert_eq!(shard.bytes_read, bytes_read);
    }
}

#[test]
fn a_failed_read_fails_the_page_only_if_the_page_reaches_its_key() {
    for (second_size, status) in [(10, 503), (PAGE_ITEM_BYTES_MAX, 200)] {
        let sizes = vec![vec![10], vec![second_size], vec![10]];
        let mut shard = Shard { failing: Some(2), ..Shard::new(sizes) };
        assert_eq!((shard.select("", &json!({})).0, shard.rounds > 1), (status, true));
    }
}

#[test]
fn pages_have_the_items_and_the_cost_of_one_query_after_another() {
    for mut seed in 0..400 {
        let context = format!("seed {seed}");
        let mut below = |bound: usize| random::next(&mut seed) as usize % bound;
        let (count_max, limit) = ([1, 2, 9][below(3)], [1 + below(30), 1000][below(2)]);
        let mut shard = Shard::new(Vec::new());
        for _ in 0..2 + below(40) {
            let size_max = [200, 200, 20_000, 400_000][below(4)];
            shard.sizes.push((0..below(count_max + 1)).map(|_| 1 + below(size_max)).collect());
        }
        let mut more =
            json!({ "Limit": limit, "ConsistentRead": true, "ReturnConsumedCapacity": "TOTAL" });
        let expected = shard.expected_pages(limit);
        for (number, (items, units)) in expected.iter().enumerate() {
            let (_, body) = shard.select("", &more);
            assert_eq!(body["Items"].as_array(), Some(items), "{context}");
            assert_eq!(body.get("NextToken").is_some(), number + 1 < expected.len(), "{context}");
            assert_eq!(
                body["ConsumedCapacity"]["CapacityUnits"],
                json!((*units).max(1) as f64),
                "{context}"
            );
            more["NextToken"] = body["NextToken"].clone();
        }
    }
}
