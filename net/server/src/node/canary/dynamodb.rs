//! The canary's client of the DynamoDB API: signed requests over blocking connections that are kept alive.

use std::io::{self, ErrorKind, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use forebay_dynamodb::auth::{Secret, signed_request};
use forebay_net::client::Item;
use forebay_net::client::availability::{CANARY_TABLE, Outcome, lock, unix_seconds};
use forebay_net::http_client::{self, Stream, read_response};
use forebay_services::canary::{self, COUNTER, Fault, KEY, Step, TIMEOUT};
use futures_util::future::BoxFuture;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};

use crate::config::canary::ApiUrl;
use crate::exit::{Exit, Failure};
use crate::{address, admin_client};

/// The responses to a canary's requests are far smaller.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// An open connection outlives an expired certificate, so it is replaced at this age.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(30);

/// Which certificate an HTTPS endpoint must have.
#[derive(Clone, Debug)]
pub(super) enum Trust {
    /// Any node's that names a host: the cluster lists its nodes by IP address, while their certificates may name hosts.
    AnyNode,
    /// One for the URL's host, as an SDK would demand.
    Host(Arc<ClientConfig>),
}

impl Trust {
    /// Trusts the system's CAs and the cluster's.
    pub(super) fn for_urls(urls: &[ApiUrl], authority: Option<&Path>) -> Result<Trust, Failure> {
        if !urls.iter().any(|url| url.is_https) {
            return Ok(Trust::AnyNode);
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        if let Some(path) = authority {
            let pem = std::fs::read(path).map_err(|error| {
                Failure::new(Exit::Usage, format!("{}: {error}", path.display()))
            })?;
            roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).flatten());
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the provider speaks TLS 1.2 and 1.3")
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Trust::Host(Arc::new(config)))
    }
}

/// One endpoint.
#[derive(Debug)]
pub(super) struct Api {
    url: ApiUrl,
    trust: Trust,
    /// The node from whose address the URL was derived. HTTP does not identify the cluster, so that node must.
    node: Option<SocketAddr>,
    /// With the time when it was opened.
    idle: Mutex<Option<(Box<dyn Stream>, Instant)>>,
}

impl canary::Api for Api {
    fn url(&self) -> String {
        self.url.to_string()
    }

    fn request<'a>(
        self: Arc<Self>,
        step: Step,
        id: &'a str,
        key: (String, Secret),
    ) -> BoxFuture<'a, Result<Option<Item>, Fault>> {
        Box::pin(async move { self.send(step, id, key).await })
    }
}

impl Api {
    pub(super) fn new(url: ApiUrl, trust: Trust, node: Option<SocketAddr>) -> Api {
        Api { url, trust, node, idle: Mutex::default() }
    }

    async fn send(
        self: &Arc<Api>,
        step: Step,
        id: &str,
        (key_id, secret): (String, Secret),
    ) -> Result<Option<Item>, Fault> {
        let mut body = json!({ "TableName": CANARY_TABLE, "Key": { KEY: { "S": id } } });
        let (operation, field) = if step == Step::Write {
            body["UpdateExpression"] = "ADD #counter :one".into();
            body["ExpressionAttributeNames"] = json!({ "#counter": COUNTER });
            body["ExpressionAttributeValues"] = json!({ ":one": { "N": "1" } });
            body["ReturnValues"] = "ALL_NEW".into();
            ("UpdateItem", "Attributes")
        } else {
            body["ConsistentRead"] = (step == Step::StrongRead).into();
            ("GetItem", "Item")
        };
        let (host, key) = (&self.url.authority, (key_id.as_str(), &secret));
        let request = signed_request(host, operation, &body.to_string(), key, unix_seconds());
        let api = Arc::clone(self);
        let exchange = tokio::task::spawn_blocking(move || api.exchange(&request));
        let response = match tokio::time::timeout(TIMEOUT, exchange).await {
            Ok(Ok(response)) => response.map_err(http_client::name_timeout),
            _ => Err(ErrorKind::TimedOut.into()),
        };
        let (status, body) = response.map_err(|error| Fault {
            outcome: Outcome::of_io_error(&error),
            message: error.to_string(),
            is_refused: error.kind() == ErrorKind::ConnectionRefused,
        })?;
        interpret(status, &body, field)
    }

    fn exchange(&self, request: &str) -> io::Result<(u16, Vec<u8>)> {
        let idle = lock(&self.idle).take().filter(|it| it.1.elapsed() < CONNECTION_AGE_MAX);
        let (mut stream, opened_at) = match idle {
            Some(idle) => idle,
            None => (self.connect()?, Instant::now()),
        };
        stream.write_all(request.as_bytes())?;
        let (status, body, is_last) = read_response(&mut stream, RESPONSE_BYTES_MAX)?;
        *lock(&self.idle) = (!is_last).then_some((stream, opened_at));
        Ok((status, body))
    }

    fn connect(&self) -> io::Result<Box<dyn Stream>> {
        let at = address::reachable(&self.url.authority).map_err(io::Error::other)?;
        let stream = http_client::connect(at, TIMEOUT)?;
        if let Some(Err(failure)) = self.node.map(admin_client::identify) {
            return Err(io::Error::new(ErrorKind::ConnectionRefused, failure.message));
        }
        let missing = || io::Error::other("HTTPS needs a certificate and a host");
        Ok(match &self.trust {
            _ if !self.url.is_https => Box::new(stream),
            Trust::AnyNode => {
                let stream = admin_client::certificates().ok_or_else(missing)?.wrap(stream)?;
                if !stream.names_host() {
                    return Err(io::Error::other(super::NO_HOST));
                }
                Box::new(stream)
            }
            Trust::Host(config) => {
                let tls =
                    ClientConnection::new(config.clone(), self.url.host().ok_or_else(missing)?);
                Box::new(StreamOwned::new(tls.map_err(io::Error::other)?, stream))
            }
        })
    }
}

/// The item in the response's `field`. The canary's requests are valid, so most errors of status 400 are failures too.
fn interpret(status: u16, body: &[u8], field: &str) -> Result<Option<Item>, Fault> {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    if status == 200 && json.is_object() {
        return Ok(json.get(field).map(|item| {
            let id = item[KEY]["S"].as_str().unwrap_or_default();
            let count = item[COUNTER]["N"].as_str().and_then(|count| count.parse::<i64>().ok());
            count
                .into_iter()
                .fold(Item::new().with(KEY, id), |item, count| item.with(COUNTER, count))
        }));
    }
    let exception = json["__type"].as_str().and_then(|name| name.rsplit('#').next());
    let outcome = match exception.unwrap_or_default() {
        // The table is being recreated.
        "ResourceNotFoundException" | "ResourceInUseException" => Outcome::Rejected,
        "ProvisionedThroughputExceededException" => Outcome::Throttled,
        _ => Outcome::ServerError,
    };
    let words = json["message"].as_str().or(json["Message"].as_str()).unwrap_or_default();
    let message = format!("status {status} {} {words}", exception.unwrap_or_default());
    Err(Fault { outcome, message: message.trim_end().to_owned(), is_refused: false })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::mutate::Mutator;

    #[test]
    fn a_url_has_a_scheme_a_host_and_a_port() {
        for good in ["http://10.0.0.1:8000", "https://db.example.com:443", "https://[fd00::1]:8000"]
        {
            assert_eq!(format!("{good}/").parse::<ApiUrl>().unwrap().to_string(), good);
        }
        for bad in
            ["10.0.0.1:8000", "https://db", "ftp://db:21", "http://a\r\nb:1", "http://db:1/path"]
        {
            assert!(bad.parse::<ApiUrl>().is_err(), "{bad}");
        }
    }

    #[test]
    fn changed_responses_are_read_or_refused_and_never_panic() {
        let body = r#"{"Item":{"id":{"S":"7"},"writes":{"N":"12"}}}"#;
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let read = |mut bytes: &[u8]| {
            let (status, body, _) = read_response(&mut bytes, RESPONSE_BYTES_MAX).ok()?;
            interpret(status, &body, "Item").ok()?
        };
        assert_eq!(read(response.as_bytes()), Some(Item::new().with(KEY, "7").with(COUNTER, 12)));
        assert_eq!(read(&response.as_bytes()[..response.len() - 1]), None);
        let mut mutator = Mutator::new(vec![response.into()], 3);
        (0..3_000).for_each(|_| _ = read(&mutator.next()));
    }
}
