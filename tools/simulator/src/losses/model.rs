//! Which items the table may have at a time, given what its clients have sent and what recoveries have reported.

use std::collections::BTreeMap;

use super::ledger::{Ledger, SKEW_MICROS};
use crate::indexes::compare::{Rows, name};

/// A put, a delete or a transaction.
struct Request {
    /// Each encoded key with its new item, or None for a delete. No two puts have the same item.
    writes: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    sent_micros: u64,
    /// It takes no effect after this time.
    ended_micros: u64,
    is_acknowledged: bool,
}

/// All requests that change the table.
#[derive(Default)]
pub(super) struct Model {
    requests: Vec<Request>,
    /// By key: the number of each request, and of its write.
    by_key: BTreeMap<Vec<u8>, Vec<(usize, usize)>>,
}

impl Model {
    /// Returns the request's number.
    pub(super) fn send(
        &mut self,
        writes: Vec<(Vec<u8>, Option<Vec<u8>>)>,
        sent_micros: u64,
    ) -> usize {
        let number = self.requests.len();
        for (at, (key, _)) in writes.iter().enumerate() {
            self.by_key.entry(key.clone()).or_default().push((number, at));
        }
        self.requests.push(Request {
            writes,
            sent_micros,
            ended_micros: u64::MAX,
            is_acknowledged: false,
        });
        number
    }

    pub(super) fn acknowledge(&mut self, number: usize, now_micros: u64) {
        let request = &mut self.requests[number];
        (request.ended_micros, request.is_acknowledged) = (now_micros, true);
    }

    /// No request with an unknown outcome can take effect any more.
    pub(super) fn settle(&mut self, now_micros: u64) {
        self.requests.iter_mut().for_each(|it| it.ended_micros = it.ended_micros.min(now_micros));
    }

    /// Fails unless `items` can be the table at this timestamp.
    pub(super) fn check(&self, items: &Rows, micros: u64, ledger: &Ledger) -> Result<(), String> {
        if let Some(key) = items.keys().find(|key| !self.by_key.contains_key(*key)) {
            return Err(format!("has the item {}, which no client has written", name(key)));
        }
        let may_be_lost = |request: &Request, key: &[u8]| {
            ledger.may_have_lost(key, (request.sent_micros, request.ended_micros), micros)
        };
        // A transaction with one visible item has committed, so its other writes must be there too. A recovery can
        // lose the decision only of one that it has interrupted.
        let is_visible = |request: &Request| {
            let mut writes = request.writes.iter();
            writes.clone().any(|(key, item)| item.is_some() && items.get(key) == item.as_ref())
                && (request.is_acknowledged || !writes.any(|(key, _)| may_be_lost(request, key)))
        };
        for (key, writes) in &self.by_key {
            let writes = writes.iter().map(|&(number, at)| {
                let request = &self.requests[number];
                (request, request.writes[at].1.as_ref())
            });
            let is_certain = |request: &&Request| {
                let is_past =
                    request.is_acknowledged && request.ended_micros + SKEW_MICROS <= micros;
                (is_past || is_visible(request)) && !may_be_lost(request, key)
            };
            let last_micros =
                writes.clone().map(|it| it.0).filter(is_certain).map(|it| it.sent_micros).max();
            let found = items.get(key);
            let mut sources = writes.filter(|(_, item)| *item == found).map(|it| it.0).peekable();
            let problem = match sources.peek() {
                _ if found.is_none() && last_micros.is_none() => continue,
                None if found.is_some() => "has an item that no client has written for",
                _ if found.is_some() => "has an outdated, deleted or future item for",
                _ => "lacks",
            };
            if !sources.any(|it| {
                it.sent_micros <= micros + SKEW_MICROS && Some(it.ended_micros) >= last_micros
            }) {
                return Err(format!("{problem} the key {}", name(key)));
            }
        }
        Ok(())
    }
}
