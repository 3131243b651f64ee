//! A process that runs async production code as a [`Machine`]: a small executor, with simulated clocks and connections.
//! The pumps of the [archive](super::archive) and of [indexes](super::indexes) run in it, and so do
//! [transactions](super::transactions).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::Cursor;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use forebay_archive::{LocalBoxFuture, Runtime, Scratch, timeout};
use forebay_core::message::transact::{ArchivedTransactReply, TransactReply};
use forebay_core::message::{
    ArchivedErrorReply, ArchivedGetReply, ArchivedPageReply, ArchivedSettingsReply,
    ArchivedTableReply, ChangeReply, ChangeRequest, DescribeNodeRequest, Envelope, ErrorCause,
    ErrorCode, Kind, Message, PageBudget, PageContent, QueryRequest,
};
use forebay_core::time::Nanos;
use forebay_net::client::guard;
use forebay_net::frame::{self, Frame, FrameSerializer, Inbox, PROTOCOL_VERSION, SIGN_OF_LIFE};
use forebay_net::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use forebay_services::{self as services, CallError, ClusterError};
use forebay_storage::sim_disk::SimRandom;
use rkyv::Serialize;
use rkyv::rancor::Failure;

use super::mixed;
use super::world::World;

/// The true wall clock when a run begins.
pub(super) const START_MICROS: u64 = 1_700_000_000_000_000;
/// A node's wall clock is wrong by up to this much.
const SKEW_MILLIS_MAX: u64 = 400;
/// How long the links of the nodes' services wait for a sign of life.
const SILENCE_MAX: Duration = Duration::from_secs(3);
const OFFER_TIMEOUT: Duration = Duration::from_millis(500);

/// The true wall clock.
pub(super) fn unix_micros(now: u64) -> u64 {
    START_MICROS + now / Nanos::PER_MICRO
}

/// A shard's response.
#[derive(Debug)]
pub(super) enum Response {
    Transact(TransactReply),
    /// A table's record and settings.
    Settings(Vec<u8>),
    /// A table's description.
    Table(Vec<u8>),
    Item(Option<Vec<u8>>),
    Written,
    Page {
        items: Vec<Vec<u8>>,
        resume: Option<Vec<u8>>,
        next_hash: Option<u64>,
    },
}

/// An error has no code if the connection has ended.
pub(super) type Refusal = (Option<ErrorCode>, String);
pub(super) type Reply = Result<Response, Refusal>;

/// A response's kind and payload, or why none will arrive.
type Received = Result<(u16, SendBuf, ErrorCause), String>;

/// A connection to a shard.
#[derive(Default)]
struct Link {
    /// None while it is being opened.
    conn: Option<ConnId>,
    is_dialed: bool,
    is_sending: bool,
    has_offered: bool,
    unsent: SendBuf,
    inbox: Inbox,
}

/// A request under way.
struct Call {
    shard: SocketAddr,
    reply: Option<Received>,
    waker: Option<Waker>,
}

#[derive(Default)]
struct State {
    now: Nanos,
    timers: BTreeMap<(Nanos, u64), Waker>,
    links: BTreeMap<SocketAddr, Link>,
    /// By token.
    dialed: Vec<SocketAddr>,
    calls: BTreeMap<u64, Call>,
    last_number: u64,
}

impl State {
    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn link_of(&mut self, conn: ConnId) -> Option<(SocketAddr, &mut Link)> {
        self.links
            .iter_mut()
            .find(|(_, link)| link.conn == Some(conn))
            .map(|(at, link)| (*at, link))
    }

    fn lose(&mut self, shard: SocketAddr) {
        self.links.remove(&shard);
        for call in self.calls.values_mut().filter(|call| call.shard == shard) {
            call.finish(Err(format!("the connection to {shard} has ended")));
        }
    }
}

impl Call {
    fn finish(&mut self, reply: Received) {
        self.reply.get_or_insert(reply);
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}

/// Runs a closure when a future ends or is dropped.
struct Cleanup<F: FnMut()>(F);

impl<F: FnMut()> Drop for Cleanup<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// What a process sees of the world. `S` is what the two tell each other.
pub(super) struct Host<S> {
    pub(super) node: usize,
    /// The wall clock when the process's clock was zero.
    zero_micros: u64,
    /// The times at which the wall clock is wrong, and by how much, in microseconds.
    pub(super) clock_errors: RefCell<Vec<(std::ops::Range<u64>, i64)>>,
    pub(super) shared: Rc<RefCell<S>>,
    random: RefCell<SimRandom>,
    state: RefCell<State>,
}

impl<S> Host<S> {
    pub(super) fn new(
        node: usize,
        shared: Rc<RefCell<S>>,
        seed: u64,
        now: Nanos,
        unix_micros: u64,
    ) -> Host<S> {
        let zero_micros = unix_micros - now.0 / Nanos::PER_MICRO;
        let state = RefCell::new(State { now, ..State::default() });
        Host {
            node,
            zero_micros,
            clock_errors: RefCell::default(),
            shared,
            random: RefCell::new(SimRandom::new(seed)),
            state,
        }
    }

    /// Sends a request to a shard, and waits for the response.
    pub(super) async fn send<M>(&self, shard: SocketAddr, request: &M) -> Reply
    where
        M: Message + for<'a> Serialize<FrameSerializer<'a>>,
    {
        decode(self.exchange(shard, |out, number| frame::append(out, number, request)).await)
    }

    /// The same for a service's request, whose frames the production code writes and reads.
    pub(super) async fn request(
        &self,
        shard: SocketAddr,
        request: services::Request<'_>,
    ) -> Result<services::Reply, CallError> {
        let (kind, payload, cause) = self
            .exchange(shard, |out, number| request.append_to(out, number))
            .await
            .map_err(CallError::silent)?;
        services::Reply::decode(shard, (kind, &payload), cause)
    }

    pub(super) async fn change(
        &self,
        shard: SocketAddr,
        request: &ChangeRequest,
    ) -> Result<ChangeReply, ClusterError> {
        match self.request(shard, services::Request::Change(request)).await? {
            services::Reply::Change(reply) => Ok(reply),
            other => panic!("{other:?} in response to {request:?}"),
        }
    }

    /// Offers a request to each shard, until it may have had an effect. Returns whether it was acknowledged.
    pub(super) async fn offer<M>(&self, request: &M) -> bool
    where
        M: Message + for<'a> Serialize<FrameSerializer<'a>>,
        Self: services::Transport,
    {
        for shard in services::Transport::all_shards(self) {
            match timeout(self, OFFER_TIMEOUT, self.send(shard, request)).await {
                Some(Err((code, _))) if code.is_some_and(ErrorCode::had_no_effect) => {}
                reply => return matches!(reply, Some(Ok(_))),
            }
        }
        false
    }

    /// Ends once the shard has left a greeting unanswered. A production link asks for one after half of its patience.
    pub(super) async fn until_silent(&self, shard: SocketAddr) {
        loop {
            self.sleep(SILENCE_MAX / 2).await;
            let greet = |out: &mut SendBuf, number| {
                frame::append(
                    out,
                    number,
                    &DescribeNodeRequest { protocol_version: PROTOCOL_VERSION },
                )
            };
            if timeout(self, SILENCE_MAX / 2, self.exchange(shard, greet)).await.is_none() {
                return;
            }
        }
    }

    /// Whether a connection to the server is open. If not, it opens one.
    pub(super) fn connect(&self, server: SocketAddr) -> bool {
        self.state.borrow_mut().links.entry(server).or_default().conn.is_some()
    }

    /// Like [`Host::send`], for [`PageContent::Delivered`].
    pub(super) async fn send_barrier(&self, shard: SocketAddr, query: &QueryRequest<'_>) -> Reply {
        let budget = PageBudget { content: PageContent::Delivered, ..PageBudget::default() };
        let envelope = Envelope { budget: Some(budget), ..Envelope::EMPTY };
        let append = |out: &mut SendBuf, number| frame::append_with(out, number, &envelope, query);
        decode(self.exchange(shard, append).await)
    }

    /// Sends the frame that `append` writes, given its correlation number.
    pub(super) async fn exchange(
        &self,
        shard: SocketAddr,
        append: impl FnOnce(&mut SendBuf, u64),
    ) -> Received {
        let number = {
            let mut state = self.state.borrow_mut();
            let number = state.next_number();
            let link = state.links.entry(shard).or_default();
            if !std::mem::replace(&mut link.has_offered, true) {
                guard::append_offer(&mut link.unsent, SIGN_OF_LIFE);
            }
            append(&mut link.unsent, number);
            state.calls.insert(number, Call { shard, reply: None, waker: None });
            number
        };
        let _cleanup = Cleanup(|| _ = self.state.borrow_mut().calls.remove(&number));
        poll_fn(|context| {
            let mut state = self.state.borrow_mut();
            let call = state.calls.get_mut(&number).expect("it stays until the cleanup");
            call.waker = Some(context.waker().clone());
            call.reply.take().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// The shared state of processes whose requests go straight to the shards.
pub(super) trait Direct {
    /// By node.
    fn shards(&self) -> &[Vec<SocketAddr>];

    /// Whether the request is lost before it is sent.
    fn drops(&self, _: services::Request<'_>) -> bool {
        false
    }
}

impl<S: Direct> services::Transport for Host<S> {
    fn own_shards(&self) -> Vec<SocketAddr> {
        self.shared.borrow().shards()[self.node].clone()
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        self.shared.borrow().shards().concat()
    }

    fn call<'a>(
        &'a self,
        shard: SocketAddr,
        request: services::Request<'a>,
    ) -> LocalBoxFuture<'a, Result<services::Reply, CallError>> {
        if self.shared.borrow().drops(request) {
            return Box::pin(std::future::ready(Err(CallError::silent("the request was lost"))));
        }
        Box::pin(self.request(shard, request))
    }
}

impl<S> Runtime for Host<S> {
    fn now_micros(&self) -> u64 {
        let micros = self.zero_micros + self.state.borrow().now.0 / Nanos::PER_MICRO;
        let errors = self.clock_errors.borrow();
        let error = errors.iter().find(|(during, _)| during.contains(&micros));
        micros.saturating_add_signed(error.map_or(0, |(_, error)| *error))
    }

    fn elapsed(&self) -> Duration {
        Duration::from_nanos(self.state.borrow().now.0)
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        let mut state = self.state.borrow_mut();
        let timer = (state.now + duration.as_nanos() as u64, state.next_number());
        Box::pin(async move {
            let _cleanup = Cleanup(|| _ = self.state.borrow_mut().timers.remove(&timer));
            poll_fn(|context| {
                let mut state = self.state.borrow_mut();
                if state.now >= timer.0 {
                    return Poll::Ready(());
                }
                state.timers.insert(timer, context.waker().clone());
                Poll::Pending
            })
            .await;
        })
    }

    fn random(&self) -> u64 {
        self.random.borrow_mut().bits()
    }

    fn scratch(&self) -> std::io::Result<Box<dyn Scratch>> {
        Ok(Box::new(Cursor::new(Vec::new())))
    }
}

fn copy(frame: &Frame<'_>, envelope: &Envelope<'_>) -> (u16, SendBuf, ErrorCause) {
    let mut payload = SendBuf::new();
    payload.extend_from_slice(frame.payload);
    (frame.kind, payload, envelope.cause())
}

fn decode(received: Received) -> Reply {
    const INTACT: &str = "the frame's checksum is right";
    let (kind, payload, _) = received.map_err(|message| (None, message))?;
    match Kind::from_wire(kind) {
        Some(Kind::TransactReply) => {
            let reply = rkyv::access::<ArchivedTransactReply, Failure>(&payload).expect(INTACT);
            Ok(Response::Transact(rkyv::deserialize::<_, Failure>(reply).expect("it is valid")))
        }
        Some(Kind::SettingsReply) => {
            let reply = rkyv::access::<ArchivedSettingsReply<'_>, Failure>(&payload).expect(INTACT);
            Ok(Response::Settings(reply.table.get().to_vec()))
        }
        Some(Kind::TableReply) => {
            let reply = rkyv::access::<ArchivedTableReply<'_>, Failure>(&payload).expect(INTACT);
            Ok(Response::Table(reply.description.get().to_vec()))
        }
        Some(Kind::GetReply) => {
            let reply = rkyv::access::<ArchivedGetReply<'_>, Failure>(&payload).expect(INTACT);
            Ok(Response::Item(reply.item.as_ref().map(|item| item.get().to_vec())))
        }
        Some(Kind::WriteReply | Kind::AdminReply) => Ok(Response::Written),
        Some(Kind::PageReply) => {
            let reply = rkyv::access::<ArchivedPageReply<'_>, Failure>(&payload).expect(INTACT);
            let (mut items, mut rest) = (Vec::new(), reply.items.get());
            while let Some((length, after)) = rest.split_first_chunk() {
                let (item, after) = after.split_at(u32::from_le_bytes(*length) as usize);
                items.push(item.to_vec());
                rest = after;
            }
            Ok(Response::Page {
                items,
                resume: reply.resume.as_ref().map(|key| key.get().to_vec()),
                next_hash: reply.next_hash.as_ref().map(|hash| hash.to_native()),
            })
        }
        Some(Kind::ErrorReply) => {
            let error = rkyv::access::<ArchivedErrorReply<'_>, Failure>(&payload).expect(INTACT);
            Err((ErrorCode::from_wire(error.code.to_native()), error.message.get().to_owned()))
        }
        _ => Err((Some(ErrorCode::NotLeader), String::new())),
    }
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Woken>) {
        self.0.store(true, Relaxed);
    }
}

/// An executor for async code on simulated time.
pub(super) struct Process<S> {
    tasks: Vec<(Arc<Woken>, LocalBoxFuture<'static, ()>)>,
    host: Rc<Host<S>>,
}

impl<S> Process<S> {
    /// The tasks never end.
    pub(super) fn new(host: Rc<Host<S>>, tasks: Vec<LocalBoxFuture<'static, ()>>) -> Process<S> {
        let woken = || Arc::new(Woken(AtomicBool::new(true)));
        Process { tasks: tasks.into_iter().map(|task| (woken(), task)).collect(), host }
    }
}

impl<S> Machine for Process<S> {
    fn connected(&mut self, conn: ConnId, _: usize, token: Option<u64>, _: Nanos) {
        let mut state = self.host.state.borrow_mut();
        let shard = state.dialed[token.expect("it has no listener") as usize];
        state.links.get_mut(&shard).expect("it was dialed").conn = Some(conn);
    }

    fn connect_failed(&mut self, token: u64, _: i32, _: Nanos) {
        let mut state = self.host.state.borrow_mut();
        let shard = state.dialed[token as usize];
        state.lose(shard);
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8], _: Nanos, fx: &mut Effects) {
        let (mut state, mut replies) = (self.host.state.borrow_mut(), Vec::new());
        let Some((shard, link)) = state.link_of(conn) else { return };
        let taken = link.inbox.receive_opened(bytes, |frame, envelope| {
            replies.push((frame.correlation, Ok(copy(frame, envelope))))
        });
        for (number, reply) in replies {
            state
                .calls
                .get_mut(&number)
                .into_iter()
                .zip([reply])
                .for_each(|(call, reply)| call.finish(reply));
        }
        if taken.is_err() {
            state.lose(shard);
            fx.close.push(conn);
        }
    }

    fn sent(&mut self, conn: ConnId, _: SendBuf, _: Nanos) {
        if let Some((_, link)) = self.host.state.borrow_mut().link_of(conn) {
            link.is_sending = false;
        }
    }

    fn closed(&mut self, conn: ConnId, _: CloseReason, _: Nanos) {
        let mut state = self.host.state.borrow_mut();
        if let Some((shard, _)) = state.link_of(conn) {
            state.lose(shard);
        }
    }

    fn turn(&mut self, now: Nanos, fx: &mut Effects) {
        let mut state = self.host.state.borrow_mut();
        state.now = now;
        state
            .timers
            .extract_if(..=(now, u64::MAX), |_, _| true)
            .for_each(|(_, waker)| waker.wake());
        drop(state);
        for (woken, task) in &mut self.tasks {
            if woken.0.swap(false, Relaxed) {
                let polled =
                    task.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(woken))));
                assert!(polled.is_pending(), "a task has ended");
                fx.run_again |= woken.0.load(Relaxed);
            }
        }
        let State { links, dialed, timers, .. } = &mut *self.host.state.borrow_mut();
        for (shard, link) in links {
            if !std::mem::replace(&mut link.is_dialed, true) {
                fx.connect.push((dialed.len() as u64, *shard));
                dialed.push(*shard);
            }
            if let Some(conn) = link.conn.filter(|_| !link.is_sending && !link.unsent.is_empty()) {
                link.is_sending = true;
                fx.send.push((conn, std::mem::take(&mut link.unsent)));
            }
        }
        fx.wake_at = timers.keys().next().map(|(at, _)| *at);
    }
}

impl World {
    /// Sets a node's wall clock to the true time, but for its skew. Only runs that need wall clocks have them.
    pub(super) fn set_wall_clock(&mut self, number: usize) {
        if !self.options.archive && self.indexing.is_none() && !self.options.transactions {
            return;
        }
        let step_millis = self.clock_step_millis(number);
        let (seed, node) = (mixed(self.options.seed, 700), &mut self.nodes[number]);
        let skew_millis = mixed(seed, node.place() as u64) % (2 * SKEW_MILLIS_MAX);
        let unix_millis = unix_micros(self.now) / 1_000 + skew_millis - SKEW_MILLIS_MAX;
        let zero_millis = unix_millis - node.shell.clock.local(self.now).0 / Nanos::PER_MILLI;
        let zero_millis = zero_millis.saturating_add_signed(step_millis);
        node.shard.iter_mut().for_each(|shard| shard.set_wall_clock(zero_millis));
    }

    /// The native addresses of each node's shards.
    pub(super) fn shards_by_node(&self) -> Vec<Vec<SocketAddr>> {
        self.nodes[..self.options.nodes].iter().map(|node| node.listed().native).collect()
    }
}
