//! Asynchronous requests to shards: a few blocking connections to each, on tokio's blocking threads.

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use forebay_core::message::Kind;
use forebay_net::frame::SendBuf;
use tokio::sync::Semaphore;

use super::{Connection, Rejection};
use crate::common::blocking;
use crate::common::exit::Failure;

/// Also the threads that a shard can occupy by not responding.
const CONNECTIONS_PER_SHARD: usize = 8;

/// The connections to one shard.
struct Pool {
    address: SocketAddr,
    places: Arc<Semaphore>,
    idle: Mutex<Vec<Connection>>,
}

impl Pool {
    /// Every request may be repeated, so one that meets a connection that has closed while idle gets a new one.
    fn call<T>(
        &self,
        exchange: impl Fn(&mut Connection) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let idle = || self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let call = |mut connection: Connection| {
            let response = exchange(&mut connection)?;
            idle().push(connection);
            Ok(response)
        };
        let reused = idle().pop();
        reused
            .map(call)
            .and_then(Result::ok)
            .map_or_else(|| call(Connection::open(self.address)?), Ok)
    }
}

/// See the module's docs.
#[derive(Default)]
pub(crate) struct Pools(RefCell<HashMap<SocketAddr, Arc<Pool>>>);

impl Pools {
    /// See [`Connection::request`].
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        address: SocketAddr,
        request: SendBuf,
        expected: Kind,
        decode: fn(&[u8]) -> Option<T>,
    ) -> Result<Result<T, Rejection>, Failure> {
        let pool = Arc::clone(self.0.borrow_mut().entry(address).or_insert_with(|| {
            let places = Arc::new(Semaphore::new(CONNECTIONS_PER_SHARD));
            Arc::new(Pool { address, places, idle: Mutex::default() })
        }));
        let place = Arc::clone(&pool.places).acquire_owned().await;
        let exchange = move |it: &mut Connection| it.request(&request, expected, decode);
        blocking(move || (pool.call(exchange), place).0).await
    }
}
