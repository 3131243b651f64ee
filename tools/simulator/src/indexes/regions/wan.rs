//! The links between regions. A request waits in its recipient's inbox, from which that region's gateway sends it on.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{LocalBoxFuture, Runtime, timeout};
use forebay_core::message::ChangeRequest;
use forebay_services::scheduler::Scheduler;
use forebay_services::{CallError, Reply, Request, Transport};
use forebay_storage::sim_disk::SimRandom;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::{NAMES, SECOND_MICROS, Site};
use crate::between;
use crate::indexes::Shared;
use crate::process::Host;

/// How often gateways and senders look for mail.
const POLL: Duration = Duration::from_millis(20);
/// After so long without a response, a sender gives up its connection.
const SILENCE: Duration = Duration::from_secs(1);
/// One request in so many arrives again, and after how many microseconds at most.
const REPEATS: (u64, u64) = (8, 12 * SECOND_MICROS);

/// By the time of arrival, and a number.
type Inbox = BTreeMap<(u64, u64), (SocketAddr, ChangeRequest)>;

#[derive(Debug, Default)]
pub(super) struct Wan {
    /// By region.
    pub(super) shards: [Vec<SocketAddr>; 3],
    /// From, to, and when.
    pub(super) cuts: Vec<(usize, usize, Range<u64>)>,
    delay_millis: u64,
    inboxes: [Inbox; 3],
    /// By the number of a request that is awaited.
    responses: BTreeMap<u64, Option<Result<Reply, CallError>>>,
    posted: u64,
}

impl Wan {
    pub(super) fn draw(random: &mut SimRandom, run: Range<u64>) -> Wan {
        let mut cuts = Vec::new();
        for _ in 0..between(random, 2, 6) {
            let (from, began) = (random.below(3), between(random, run.start, run.end));
            let to = (from + 1 + random.below(2)) % 3;
            let during = began..run.end.min(began + between(random, 0, 8 * SECOND_MICROS));
            cuts.extend(random.chance(1, 2).then(|| (to, from, during.clone())));
            cuts.push((from, to, during));
        }
        Wan { cuts, delay_millis: between(random, 2, 100), ..Wan::default() }
    }

    /// A new process gets no request that was sent to its predecessor.
    pub(super) fn close_connections_to(&mut self, region: usize) {
        self.inboxes[region].clear();
    }

    fn is_cut(&self, from: usize, to: usize, now_micros: u64) -> bool {
        self.cuts.iter().any(|cut| (cut.0, cut.1) == (from, to) && cut.2.contains(&now_micros))
    }

    fn post(&mut self, to: usize, due_micros: u64, mail: (SocketAddr, ChangeRequest)) -> u64 {
        self.posted += 1;
        self.inboxes[to].insert((due_micros, self.posted), mail);
        self.posted
    }
}

/// An indexer's client of its own region, or of another one.
pub(in crate::indexes) struct Regional {
    host: Rc<Host<Shared>>,
    site: Site,
    to: usize,
    /// Only the client of the own region has them.
    remotes: Vec<Rc<dyn Transport>>,
}

impl Regional {
    pub(in crate::indexes) fn new(host: &Rc<Host<Shared>>, site: &Site) -> Regional {
        let of =
            |to| Regional { host: Rc::clone(host), site: site.clone(), to, remotes: Vec::new() };
        let remotes = (0..NAMES.len()).map(|to| Rc::new(of(to)) as Rc<dyn Transport>).collect();
        Regional { remotes, ..of(site.region) }
    }

    /// Never ends if the link is cut.
    async fn travel(&self, from: usize, to: usize) {
        let delay_millis = self.site.globe.borrow().wan.delay_millis;
        self.host
            .sleep(Duration::from_millis(delay_millis + self.host.random() % delay_millis))
            .await;
        if self.site.globe.borrow().wan.is_cut(from, to, self.host.now_micros()) {
            std::future::pending::<()>().await;
        }
    }

    async fn exchange(
        &self,
        shard: SocketAddr,
        request: ChangeRequest,
    ) -> Result<Reply, CallError> {
        self.travel(self.site.region, self.to).await;
        let number = {
            let (globe, now) = (&mut *self.site.globe.borrow_mut(), self.host.now_micros());
            if now < globe.end_micros && self.host.random().is_multiple_of(REPEATS.0) {
                globe.wan.post(
                    self.to,
                    now + self.host.random() % REPEATS.1,
                    (shard, request.clone()),
                );
            }
            let number = globe.wan.post(self.to, now, (shard, request));
            globe.wan.responses.insert(number, None);
            number
        };
        loop {
            self.host.sleep(POLL).await;
            let response =
                self.site.globe.borrow_mut().wan.responses.get_mut(&number).and_then(Option::take);
            if let Some(response) = response {
                self.travel(self.to, self.site.region).await;
                return response;
            }
        }
    }
}

impl Transport for Regional {
    fn own_shards(&self) -> Vec<SocketAddr> {
        self.host.own_shards()
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        self.site.globe.borrow().wan.shards[self.to].clone()
    }

    fn system_leader(&self) -> Option<SocketAddr> {
        self.host.system_leader()
    }

    fn scheduler(&self) -> Scheduler {
        self.host.scheduler()
    }

    fn call<'a>(
        &'a self,
        shard: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, Result<Reply, CallError>> {
        let Request::Change(change) = request else { return self.host.call(shard, request) };
        if self.to == self.site.region {
            self.site.note_request(change);
            return self.host.call(shard, request);
        }
        Box::pin(async move {
            let silent = || Err(CallError::silent(format!("{} is silent", NAMES[self.to])));
            timeout(&*self.host, SILENCE, self.exchange(shard, change.clone()))
                .await
                .unwrap_or_else(silent)
        })
    }

    fn region(&self, name: &str) -> Option<Rc<dyn Transport>> {
        self.remotes.get(NAMES.iter().position(|it| *it == name)?).cloned()
    }
}

/// Passes the requests of other regions to this one's shards. It never ends.
pub(super) async fn run_gateway(host: Rc<Host<Shared>>, site: Site) {
    let pass = async |number: u64, (shard, request): (SocketAddr, ChangeRequest)| {
        let response =
            timeout(&*host, SILENCE, host.request(shard, Request::Change(&request))).await;
        site.globe.borrow_mut().wan.responses.entry(number).and_modify(|it| *it = response);
    };
    if site.user.as_ref().is_some_and(|it| it.is_clone) {
        return std::future::pending().await;
    }
    let mut passing = FuturesUnordered::new();
    loop {
        let due = ..=(host.now_micros(), u64::MAX);
        let arrived: Vec<_> =
            site.globe.borrow_mut().wan.inboxes[site.region].extract_if(due, |_, _| true).collect();
        passing.extend(arrived.into_iter().map(|((_, number), mail)| pass(number, mail)));
        let finish = async {
            while passing.next().await.is_some() {}
            std::future::pending::<()>().await;
        };
        timeout(&*host, POLL, finish).await;
    }
}
