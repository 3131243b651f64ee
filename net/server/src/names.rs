//! Configured host names of other servers, which a thread resolves again and again.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use forebay_net::client::availability::lock;

use crate::address::{self, host_name, resolve_each};

const INTERVAL: Duration = Duration::from_secs(2);

/// Checks the syntax of HOST:PORT. A host name need not resolve yet.
pub fn checked(text: &str) -> Result<String, String> {
    match host_name(text) {
        Some(_) => Ok(text.to_owned()),
        None => address::parse(text).map(|at| at.to_string()),
    }
}

/// HOST:PORT in a configuration.
#[derive(Clone, Debug, serde::Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Name(pub(crate) String);

impl TryFrom<String> for Name {
    type Error = String;
    fn try_from(text: String) -> Result<Name, String> {
        checked(&text).map(Name)
    }
}

/// One address for each name that resolves, so that no server counts twice. An address `in_use` stays while it works.
fn resolve_all(names: &[String], in_use: &[Option<SocketAddr>]) -> Vec<Option<SocketAddr>> {
    resolve_each(names, |index, name| {
        Ok(address::choose(address::all(name)?, in_use.get(index).copied().flatten()))
    })
}

/// The addresses of the names that resolve now. It is an error if none of them does.
pub(crate) fn resolve_any(names: Vec<Name>) -> Result<Vec<SocketAddr>, String> {
    let names = Vec::from_iter(names.into_iter().map(|Name(name)| name));
    let found = Vec::from_iter(resolve_all(&names, &[]).into_iter().flatten());
    match names.first().filter(|_| found.is_empty()) {
        Some(first) => Ok(vec![address::parse(first)?]),
        None => Ok(found),
    }
}

/// The latest address of each name. The thread ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Resolver(Arc<Mutex<Vec<Option<SocketAddr>>>>);

impl Resolver {
    /// Returns after the first attempt.
    pub(crate) fn start(names: Vec<String>) -> Resolver {
        Resolver::notifying(names, drop)
    }

    /// The same, and passes the addresses to `changed`: now, unless there are none, and after each change.
    pub(crate) fn notifying(
        names: Vec<String>,
        changed: impl Fn(Vec<SocketAddr>) + Send + 'static,
    ) -> Resolver {
        let first = resolve_all(&names, &[]);
        for (name, _) in names.iter().zip(&first).filter(|(_, at)| at.is_none()) {
            tracing::warn!("{name} does not resolve yet, and will be retried");
        }
        let resolver = Resolver(Arc::new(Mutex::new(first)));
        if names.iter().any(|name| host_name(name).is_some()) {
            let mut last = resolver.addresses();
            if !last.is_empty() {
                changed(last.clone());
            }
            let weak = Arc::downgrade(&resolver.0);
            std::thread::spawn(move || {
                loop {
                    std::thread::sleep(INTERVAL);
                    let Some(shared) = weak.upgrade() else { return };
                    let in_use = lock(&shared).clone();
                    let found = resolve_all(&names, &in_use);
                    for ((known, found), name) in lock(&shared).iter_mut().zip(found).zip(&names) {
                        // An outage of DNS changes nothing.
                        if let Some(at) = found.filter(|_| found != *known) {
                            tracing::info!("{name} is now at {at}");
                            *known = found;
                        }
                    }
                    let now = Resolver(shared).addresses();
                    if std::mem::replace(&mut last, now.clone()) != now {
                        changed(now);
                    }
                }
            });
        }
        resolver
    }

    /// It does not wait for DNS.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        lock(&self.0).iter().flatten().copied().collect()
    }
}
