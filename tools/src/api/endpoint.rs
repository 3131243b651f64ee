//! Signed requests to one endpoint, repeated through throttles and outages.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use forebay_dynamodb::auth::Signer;
use forebay_dynamodb::http::AWAIT_STREAM;
use forebay_net::client::availability::unix_seconds;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure, of_file};
use reqwest::{Certificate, Client, Url, redirect};
use serde::Deserialize;
use serde_json::{Value, json};

use super::credentials::{Credentials, Key};
use super::{Result, usage};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Long, because a write that is given up could still overwrite a later one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
const OUTAGE_MAX: Duration = Duration::from_secs(15 * 60);
const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_secs(5);
const NOTE_INTERVAL: Duration = Duration::from_secs(10);
/// A clock that is further from the server's is corrected.
pub(crate) const SKEW_SECONDS_MAX: u64 = 5;

const STREAM_OPERATIONS: [&str; 4] =
    ["ListStreams", "DescribeStream", "GetShardIterator", "GetRecords"];
const TRANSIENT: [&str; 6] = [
    "ProvisionedThroughputExceeded",
    "Throttling",
    "RequestLimitExceeded",
    "TransactionConflict",
    "ReplicatedWriteConflict",
    UNAVAILABLE,
];
const UNAVAILABLE: &str = "Unavailable";
const UNAUTHENTICATED: [&str; 3] = ["ExpiredToken", "UnrecognizedClient", "InvalidSignature"];

/// A request's error.
#[derive(Debug)]
pub(crate) struct Rejection {
    /// The type, without `Exception`.
    pub(crate) kind: String,
    pub(crate) message: String,
}

impl Rejection {
    /// Whether a stream no longer has what was asked for.
    pub(crate) fn is_gap(&self) -> bool {
        matches!(&*self.kind, "TrimmedDataAccess" | "ResourceNotFound")
    }
}

impl From<Rejection> for Failure {
    fn from(Rejection { kind, message }: Rejection) -> Failure {
        Failure::new(if kind == UNAVAILABLE { Exit::Unreachable } else { Exit::Other }, message)
    }
}

pub(crate) type Sent<T> = std::result::Result<T, Rejection>;

/// A client of one endpoint of the DynamoDB API.
pub(crate) struct Endpoint {
    pub(crate) url: Url,
    pub(crate) streams_url: Url,
    client: Client,
    region: String,
    credentials: Credentials,
    key: RefCell<Key>,
    /// The server's clock minus this machine's.
    skew_seconds: Cell<i64>,
    /// The server's clock at its latest response. Unlike [`Endpoint::unix_seconds`], it is never ahead.
    pub(crate) responded_unix_seconds: Cell<Option<u64>>,
    /// Until then, a failed connection means a wrong URL rather than an outage.
    has_responded: Cell<bool>,
    noted_at: Cell<Instant>,
}

pub(crate) fn parse_url(text: &str) -> std::result::Result<Url, &'static str> {
    let is_plain = |url: &Url| {
        matches!(url.scheme(), "http" | "https")
            && url.query().is_none()
            && !url.authority().contains('@')
    };
    Url::parse(text).ok().filter(is_plain).ok_or(
        "expected a URL such as http://127.0.0.1:8000 or https://dynamodb.eu-west-1.amazonaws.com",
    )
}

/// For a host of AWS: its region, and the URL of the Streams API there.
fn of_aws(url: &Url) -> Option<(String, Url)> {
    let mut labels = url.host_str()?.split('.');
    let service = labels.find(|it| matches!(it.trim_end_matches("-fips"), "dynamodb" | "ddb"))?;
    let region = labels.next()?;
    let (name, domain) = match Vec::from_iter(labels)[..] {
        [.., "amazonaws", "com"] => ("streams.dynamodb", "amazonaws.com"),
        [.., "amazonaws", "com", "cn"] => ("streams.dynamodb", "amazonaws.com.cn"),
        ["api", "aws"] => ("streams-dynamodb", "api.aws"),
        _ => return None,
    };
    // In GovCloud, the plain host is the FIPS endpoint.
    let is_plain = region.starts_with("us-gov-") && domain != "api.aws";
    let fips = if service.ends_with("-fips") && !is_plain { "-fips" } else { "" };
    Some((region.to_owned(), format!("https://{name}{fips}.{region}.{domain}").parse().ok()?))
}

impl Endpoint {
    /// `end` is the prefix of its own variables, or empty. It sends nothing yet.
    pub(crate) fn new(url: &Url, end: &'static str, profile: Option<&str>) -> Result<Endpoint> {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
            .filter(|(_, value)| !value.is_empty());
        let credentials = Credentials::new(end, profile, variables.collect());
        let named = credentials.setting(&["region", "default_region"])?;
        let (region, streams_url) = of_aws(url)
            .unwrap_or_else(|| (named.unwrap_or_else(|| "us-east-1".to_owned()), url.clone()));
        Ok(Endpoint {
            url: url.clone(),
            streams_url,
            client: client(credentials.setting(&["ca_bundle"])?)?,
            region,
            key: credentials.key()?.into(),
            credentials,
            skew_seconds: 0.into(),
            responded_unix_seconds: None.into(),
            has_responded: false.into(),
            noted_at: Instant::now().into(),
        })
    }

    fn service(&self, operation: &str) -> (&Url, &'static str) {
        match STREAM_OPERATIONS.contains(&operation) {
            true => (&self.streams_url, "DynamoDBStreams"),
            false => (&self.url, "DynamoDB"),
        }
    }

    /// The server's clock.
    pub(crate) fn unix_seconds(&self) -> u64 {
        unix_seconds().saturating_add_signed(self.skew_seconds.get())
    }

    /// None if there is no such table. Waits while it is being created or deleted.
    pub(crate) async fn describe(&self, name: &str) -> Sent<Option<Value>> {
        let began = Instant::now();
        loop {
            let table = match self.ask("DescribeTable", &json!({ "TableName": name })).await {
                Err(error) if error.kind == "ResourceNotFound" => return Ok(None),
                described => described?["Table"].clone(),
            };
            let Some(status @ ("CREATING" | "DELETING")) = table["TableStatus"].as_str() else {
                return Ok(Some(table));
            };
            self.pause(began, &format!("table {name} is {status}")).await?;
        }
    }

    /// For small requests and responses.
    pub(crate) async fn ask(&self, operation: &str, body: &Value) -> Sent<Value> {
        self.parse(&self.call(operation, &body.to_string()).await?)
    }

    pub(crate) fn parse<'t, T: Deserialize<'t>>(&self, text: &'t str) -> Sent<T> {
        serde_json::from_str(text).map_err(|error| self.malformed(&error.to_string()))
    }

    /// The error for a response that cannot be understood.
    pub(crate) fn malformed(&self, problem: &str) -> Rejection {
        let message = format!("{} does not respond like the DynamoDB API: {problem}", self.url);
        Rejection { kind: String::new(), message }
    }

    /// Returns the response's body.
    pub(crate) async fn call(&self, operation: &str, body: &str) -> Sent<String> {
        let (began, mut has_renewed) = (Instant::now(), false);
        loop {
            let key = self.key.borrow().clone();
            let mut error = match self.send(operation, body, &key).await {
                Ok(body) => return Ok(body),
                Err(error) => error,
            };
            error.message =
                format!("{operation} at {}: {}", self.service(operation).0, error.message);
            let is_transient = TRANSIENT.contains(&&*error.kind)
                || error.kind == "LimitExceeded" && STREAM_OPERATIONS.contains(&operation);
            if UNAUTHENTICATED.contains(&&*error.kind) && !has_renewed {
                // The response has also corrected the clock.
                has_renewed = true;
                if *self.key.borrow() == key {
                    self.key.replace(self.credentials.key().unwrap_or(key));
                }
            } else if is_transient && self.has_responded.get() {
                self.pause(began, &error.message).await?;
            } else {
                return Err(error);
            }
        }
    }

    /// Waits before another attempt of something that has made no progress `since`, or gives up.
    pub(crate) async fn pause(&self, since: Instant, why: &str) -> Sent<()> {
        if since.elapsed() > OUTAGE_MAX {
            let message = format!("{why}; gave up after 15 minutes: repeat the command to resume");
            return Err(Rejection { kind: UNAVAILABLE.to_owned(), message });
        }
        if since.max(self.noted_at.get()).elapsed() > NOTE_INTERVAL {
            self.noted_at.set(Instant::now());
            console::note(&format!("{why}; still trying"));
        }
        let pause = since.elapsed().clamp(PAUSE_MIN, PAUSE_MAX);
        tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
        Ok(())
    }

    async fn send(&self, operation: &str, body: &str, key: &Key) -> Sent<String> {
        let (url, service) = self.service(operation);
        let signer = Signer {
            key_id: &key.access_key_id,
            secret: &key.secret_access_key.as_str().into(),
            session_token: key.session_token.as_deref(),
            region: &self.region,
            host: url.authority(),
            path: url.path(),
        };
        let target = format!("{service}_20120810.{operation}");
        let mut request = self.client.post(url.clone()).body(body.to_owned());
        for (name, value) in signer.headers(&target, body, self.unix_seconds()) {
            request = request.header(name, value);
        }
        if operation == "GetShardIterator" && body.contains(r#""LATEST""#) {
            request = request.header(AWAIT_STREAM, "true");
        }
        let unavailable = |message| Rejection { kind: UNAVAILABLE.to_owned(), message };
        let response = request.send().await.map_err(|it| unavailable(cause(&it)))?;
        self.has_responded.set(true);
        let header = |name: &str| response.headers().get(name)?.to_str().ok();
        if let Some(Ok(date)) = header("date").map(chrono::DateTime::parse_from_rfc2822) {
            self.responded_unix_seconds.set(date.timestamp().try_into().ok());
            let skew = date.timestamp() - unix_seconds() as i64;
            self.skew_seconds.set(if skew.unsigned_abs() > SKEW_SECONDS_MAX { skew } else { 0 });
        }
        let checksum = header("x-amz-crc32").and_then(|it| it.parse::<u32>().ok());
        let status = response.status();
        let bytes = response.bytes().await.map_err(|it| unavailable(cause(&it)))?;
        let is_intact = checksum.is_none_or(|it| it == crc32fast::hash(&bytes));
        let text = String::from_utf8(bytes.into()).ok().filter(|_| is_intact);
        let text = text.ok_or_else(|| unavailable("the response is corrupt".to_owned()))?;
        if status.is_success() {
            return Ok(text);
        }
        let error: Value = serde_json::from_str(&text).unwrap_or_default();
        let kind = error["__type"].as_str().and_then(|it| it.rsplit('#').next());
        let words = error["message"].as_str().or(error["Message"].as_str()).unwrap_or_default();
        let message = kind.map_or(format!("status {status}"), |kind| format!("{kind}: {words}"));
        if status.is_server_error() && status != 501 || matches!(status.as_u16(), 408 | 429) {
            return Err(unavailable(message));
        }
        Err(Rejection { kind: kind.unwrap_or_default().replace("Exception", ""), message })
    }
}

/// It trusts the system's CAs, and those in the file `ca_bundle`.
pub(crate) fn client(ca_bundle: Option<String>) -> Result<Client> {
    // An error means that a provider is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let system = rustls_native_certs::load_native_certs().certs.into_iter();
    let usable = system.filter(|it| rustls::RootCertStore::empty().add(it.clone()).is_ok());
    let mut roots = Vec::from_iter(usable.filter_map(|it| Certificate::from_der(&it).ok()));
    if let Some(path) = ca_bundle {
        let pem = std::fs::read(&path).map_err(of_file(path.as_ref()))?;
        let own = Certificate::from_pem_bundle(&pem).ok().filter(|it| !it.is_empty());
        roots.extend(own.ok_or_else(|| usage(format!("{path} holds no PEM certificate")))?);
    }
    let builder = Client::builder().tls_certs_only(roots).http1_only();
    let builder = builder.connect_timeout(CONNECT_TIMEOUT).timeout(REQUEST_TIMEOUT);
    // By default, the kernel ends a connection whose server reads nothing for 30 s, whatever the request's timeout.
    let builder = builder.tcp_user_timeout(None);
    builder.redirect(redirect::Policy::none()).build().map_err(|it| usage(cause(&it)))
}

/// Only the innermost error says what happened.
pub(crate) fn cause(error: &(dyn std::error::Error + 'static)) -> String {
    let text = std::iter::successors(Some(error), |it| it.source()).last().unwrap_or(error);
    text.to_string()
        .replace("UnknownIssuer", "unknown CA; name its certificate in AWS_CA_BUNDLE")
        .replace("CaUsedAsEndEntity", "a server's certificate must have CA:FALSE")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_of_aws_names_its_region_and_has_another_host_for_streams() {
        let of = |host: &str| of_aws(&parse_url(&format!("https://{host}")).unwrap());
        for host in ["dynamodb.eu-west-1.amazonaws.com", "123.ddb.eu-west-1.amazonaws.com"] {
            let (region, streams) = of(host).unwrap();
            assert_eq!(region, "eu-west-1");
            assert_eq!(streams.authority(), "streams.dynamodb.eu-west-1.amazonaws.com");
        }
        for (host, prefix) in [
            ("dynamodb-fips.us-east-1.amazonaws.com", "streams."),
            ("dynamodb.us-east-1.api.aws", "streams-"),
        ] {
            assert_eq!(of(host).unwrap().1.authority(), format!("{prefix}{host}"));
        }
        assert_eq!(of("dynamodb.internal.example.com"), None);
        assert!(["localhost:8000", "http://a:b@c"].iter().all(|it| parse_url(it).is_err()));
    }

    #[tokio::test]
    #[cfg_attr(quick, ignore = "slow")]
    async fn a_large_request_waits_for_a_busy_server_until_its_own_timeout() {
        use std::io::{Read as _, Write as _};

        const BYTES: usize = 6 << 20;
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            // Longer than reqwest's default for `TCP_USER_TIMEOUT`.
            std::thread::sleep(Duration::from_secs(35));
            let (mut socket, _) = listener.accept().unwrap();
            socket.read_exact(&mut vec![0; BYTES]).unwrap();
            socket.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").unwrap();
            let _ = socket.read_to_end(&mut Vec::new());
        });
        let request = client(None).unwrap().post(url).timeout(Duration::from_secs(120));
        assert_eq!(request.body(vec![b' '; BYTES]).send().await.unwrap().status(), 200);
    }
}
