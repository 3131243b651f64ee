//! Parses the URL of `--target` into a protocol and addresses.

use std::path::PathBuf;
use std::str::FromStr;

forebay_core::listed_enum! {
    /// Protocols by URL scheme.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum Scheme {
        /// This project's native protocol.
        Forebay,
        /// The same over TLS, with a client's certificate.
        ForebayTls,
        /// RESP2.
        Redis,
        /// gRPC over HTTP/2 without TLS.
        Etcd,
        /// DynamoDB's JSON over HTTP/1.1, signed.
        DynamoDb,
        /// The same over TLS.
        DynamoDbTls,
        /// Memcached's text protocol.
        Memcached,
        /// The bare echo servers of `forebay-bench floor`.
        Floor,
    }
}

/// What is expected of a URL, for messages and help.
const EXPECTED: &str = "expected forebay://HOST:PORT[,HOST:PORT…], \
     forebay+tls://HOST:PORT[,HOST:PORT…]?certificates=DIR, redis://HOST:PORT, \
     etcd://HOST:PORT[,HOST:PORT…], dynamodb+http://HOST:PORT, dynamodb+https://HOST:PORT, memcached://HOST:PORT or \
     floor://HOST:PORT";

impl Scheme {
    /// As it stands in URLs.
    fn name(self) -> &'static str {
        match self {
            Scheme::Forebay => "forebay",
            Scheme::ForebayTls => "forebay+tls",
            Scheme::Redis => "redis",
            Scheme::Etcd => "etcd",
            Scheme::DynamoDb => "dynamodb+http",
            Scheme::DynamoDbTls => "dynamodb+https",
            Scheme::Memcached => "memcached",
            Scheme::Floor => "floor",
        }
    }

    /// What is expected there, for messages.
    pub(crate) fn store(self) -> &'static str {
        match self {
            Scheme::Forebay | Scheme::ForebayTls => "forebay node",
            Scheme::Redis => "redis",
            Scheme::Etcd => "etcd",
            Scheme::DynamoDb | Scheme::DynamoDbTls => "endpoint of DynamoDB's API",
            Scheme::Memcached => "memcached",
            Scheme::Floor => "floor server",
        }
    }

    /// How to start one, for messages.
    pub(crate) fn start_hint(self) -> &'static str {
        match self {
            Scheme::Forebay => "start nodes with `forebay dev --native HOST:PORT`",
            Scheme::ForebayTls => "start a node with `forebay dev --tls --native HOST:PORT`",
            Scheme::Redis => {
                "start one with `redis-server --port PORT --appendonly yes --appendfsync always`"
            }
            Scheme::Etcd => {
                "start one with `etcd --listen-client-urls http://HOST:PORT \
                 --advertise-client-urls http://HOST:PORT`"
            }
            Scheme::DynamoDb | Scheme::DynamoDbTls => {
                "start the endpoint, or a proxy to it, on that address"
            }
            Scheme::Memcached => "start one with `memcached -l HOST -p PORT`",
            Scheme::Floor => {
                "start one with `forebay-bench floor` (see `forebay-bench floor --help`)"
            }
        }
    }
}

/// The value of `--target`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TargetUrl {
    /// Which protocol.
    pub(crate) scheme: Scheme,
    /// `HOST:PORT`; forebay and etcd take more of them, with commas between.
    pub(crate) authority: String,
    /// Of forebay+tls: where authority.pem, client.pem and client.key are.
    pub(crate) certificates: Option<PathBuf>,
    /// Of the DynamoDB API: what its Puts write.
    pub(crate) items: Items,
}

/// What an item of the DynamoDB API has beside its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Items {
    /// The workload's value.
    Plain,
    /// That value, and random texts of its length: so many attributes in all.
    Attributes(u8),
    /// A [generated order](forebay_storage::testing::order) instead of the value.
    Orders,
}

/// What stands before the directory of certificates.
const CERTIFICATES: &str = "?certificates=";
const ATTRIBUTES: &str = "?attributes=";
const ORDERS: &str = "?items=orders";

impl FromStr for TargetUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<TargetUrl, String> {
        let (name, authority) = text.split_once("://").ok_or(EXPECTED)?;
        let scheme = Scheme::ALL
            .into_iter()
            .find(|scheme| scheme.name() == name)
            .ok_or_else(|| format!("unknown store `{name}`: {EXPECTED}"))?;
        let is_api = matches!(scheme, Scheme::DynamoDb | Scheme::DynamoDbTls);
        let counted = authority.split_once(ATTRIBUTES).map(|(it, count)| (it, count.parse()));
        let (authority, items) = match (counted, authority.strip_suffix(ORDERS)) {
            (None, None) => (authority, Items::Plain),
            (None, Some(authority)) if is_api => (authority, Items::Orders),
            (Some((authority, Ok(count @ 3..=u8::MAX))), None) if is_api => {
                (authority, Items::Attributes(count))
            }
            _ => {
                return Err(format!(
                    "expected dynamodb+http(s)://HOST:PORT with either {ORDERS} or {ATTRIBUTES}N, with N from 3 to 255"
                ));
            }
        };
        let (authority, certificates) = match authority.split_once(CERTIFICATES) {
            Some((authority, directory)) => (authority, Some(directory)),
            None => (authority, None),
        };
        let is_fine = match certificates {
            Some(directory) => scheme == Scheme::ForebayTls && !directory.is_empty(),
            None => scheme != Scheme::ForebayTls,
        };
        if !is_fine {
            return Err(format!(
                "forebay+tls needs ?certificates=DIR, and no other scheme accepts it: {EXPECTED}"
            ));
        }
        let authority = authority.strip_suffix('/').unwrap_or(authority);
        let places: Vec<&str> = match scheme {
            Scheme::Etcd | Scheme::Forebay | Scheme::ForebayTls => authority.split(',').collect(),
            _ => vec![authority],
        };
        for place in places {
            match place.rsplit_once(':') {
                Some((host, port))
                    if !host.is_empty() && !host.contains(',') && port.parse::<u16>().is_ok() => {}
                _ => return Err(format!("`{place}` is not HOST:PORT: {EXPECTED}")),
            }
        }
        let certificates = certificates.map(PathBuf::from);
        Ok(TargetUrl { scheme, authority: authority.to_owned(), certificates, items })
    }
}

impl std::fmt::Display for TargetUrl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}://{}", self.scheme.name(), self.authority)?;
        match (&self.certificates, self.items) {
            (Some(directory), _) => write!(f, "{CERTIFICATES}{}", directory.display()),
            (None, Items::Attributes(count)) => write!(f, "{ATTRIBUTES}{count}"),
            (None, Items::Orders) => f.write_str(ORDERS),
            (None, Items::Plain) => Ok(()),
        }
    }
}

impl TargetUrl {
    /// The name or the number of the machine, without brackets; of the last, if there are more.
    pub(crate) fn host(&self) -> &str {
        let host = self.authority.rsplit_once(':').map_or(&*self.authority, |(host, _)| host);
        host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_urls_are_read_and_bad_ones_say_what_is_expected() {
        for text in [
            "forebay://[::1]:7000",
            "redis://localhost:6379",
            "etcd://127.0.0.1:1,127.0.0.1:2",
            "forebay://10.0.0.1:4700,10.0.0.2:4700,[::1]:4700",
            "dynamodb+http://h:8000",
            "dynamodb+https://h:443",
            "dynamodb+https://h:443?attributes=10",
            "dynamodb+http://h:8000?items=orders",
            "memcached://h:11211",
            "floor://h:1",
            "forebay+tls://10.0.0.1:4700,[::1]:4700?certificates=/etc/forebay",
        ] {
            let url: TargetUrl = text.parse().unwrap();
            assert_eq!(url.to_string(), text);
        }
        assert!("forebay://[::1]:7000/".parse::<TargetUrl>().is_ok());
        for bad in [
            "localhost:1",
            "mysql://x:1",
            "redis://x",
            "redis://x:99999",
            "redis://:1",
            "redis://a:1,b:2",
            "etcd://a:1,",
            "redis://a:1?attributes=10",
            "redis://a:1?items=orders",
            "dynamodb+http://a:1?items=books",
            "dynamodb+http://a:1?attributes=10?items=orders",
            "dynamodb+http://a:1?attributes=1",
            "forebay+tls://a:1",
            "forebay+tls://a:1?certificates=",
            "forebay://a:1?certificates=d",
        ] {
            let error = bad.parse::<TargetUrl>().unwrap_err();
            assert!(error.contains("HOST:PORT"), "{bad}: {error}");
        }
        for (text, host) in [("redis://h:1", "h"), ("forebay://[::1]:7000", "::1")] {
            assert_eq!(text.parse::<TargetUrl>().unwrap().host(), host);
        }
    }
}
