//! Resolves the host names in a target's URL.

use std::net::{SocketAddr, ToSocketAddrs};

use crate::error::BenchError;
use crate::url::TargetUrl;

impl TargetUrl {
    /// Its address; the first, if it has more.
    pub(crate) fn resolve(&self) -> Result<SocketAddr, BenchError> {
        Ok(self.resolve_all()?[0])
    }

    /// Its addresses, at least one, in the order given; of each host IPv4 first, because servers
    /// here often listen on 127.0.0.1 alone.
    pub(crate) fn resolve_all(&self) -> Result<Vec<SocketAddr>, BenchError> {
        self.authority
            .split(',')
            .map(|place| {
                let failed = |source| BenchError::Resolve { authority: place.to_owned(), source };
                let found = place.to_socket_addrs().map_err(failed)?;
                found
                    .min_by_key(|address| !address.is_ipv4())
                    .ok_or_else(|| failed(std::io::Error::other("the name has no address")))
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_places_are_resolved_in_order() {
        let url: TargetUrl = "etcd://127.0.0.1:5,127.0.0.1:3".parse().unwrap();
        let ports: Vec<u16> = url.resolve_all().unwrap().iter().map(SocketAddr::port).collect();
        assert_eq!(ports, [5, 3]);
    }
}
