//! A rolling restart behind HAProxy, with the configuration and the procedure of the manual.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use forebay_dynamodb::auth::{Secret, signed_request};
use forebay_launcher::{OwnedChild, require_program};
use forebay_net::client::Item;
use forebay_net::client::availability::unix_seconds;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};

use crate::support::nodes::{Layout, PATIENCE, wait_for};
use crate::support::process::{code, free_addresses, stderr};
use crate::support::writers::create;
use crate::support::{SATURATING, http, scratch, text};

/// A client with one persistent connection, and no retries.
struct Caller {
    at: SocketAddr,
    tls: Arc<ClientConfig>,
    key: (String, Secret),
    stream: Option<BufReader<StreamOwned<ClientConnection, TcpStream>>>,
}

impl Caller {
    fn increment(&mut self, id: &str) -> io::Result<()> {
        self.call("DescribeTable", json!({ "TableName": "counters" }))?;
        let body = json!({
            "TableName": "counters", "Key": { "id": { "S": id } },
            "UpdateExpression": "ADD n :one", "ExpressionAttributeValues": { ":one": { "N": "1" } },
        });
        self.call("UpdateItem", body)
    }

    fn call(&mut self, operation: &str, body: Value) -> io::Result<()> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => {
                let socket = TcpStream::connect(self.at)?;
                socket.set_read_timeout(Some(PATIENCE))?;
                let tls = ClientConnection::new(self.tls.clone(), self.at.ip().into()).unwrap();
                BufReader::new(StreamOwned::new(tls, socket))
            }
        };
        let (host, key) = (self.at.to_string(), (self.key.0.as_str(), &self.key.1));
        let request = signed_request(&host, operation, &body.to_string(), key, unix_seconds());
        stream.get_mut().write_all(request.as_bytes())?;
        let mut head = String::new();
        while stream.read_line(&mut head)? > 2 {}
        head.make_ascii_lowercase();
        let length = head.lines().find_map(|it| it.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.ok_or(io::ErrorKind::UnexpectedEof)?];
        stream.read_exact(&mut body)?;
        self.stream = (!head.contains("connection: close")).then_some(stream);
        match head.starts_with("http/1.1 200") {
            true => Ok(()),
            false => Err(io::Error::other(String::from_utf8_lossy(&body))),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_rolling_restart_behind_haproxy_fails_no_request_of_a_client_without_retries() {
    let Some(dir) = scratch().filter(|_| require_program("haproxy")) else { return };
    // A shard that another test stalls would fail a request.
    let _alone = SATURATING.lock().await;
    let mut nodes = Layout::of(3).secured().with_roles().waits_at_stop().start(dir.path());
    let (ports, authority) = (free_addresses(4), nodes.certificates().join("authority.pem"));
    let (_, page) =
        include_str!("../docs/operate/load-balancer.md").split_once("```haproxy\n").unwrap();
    let mut config = page.split_once("```").unwrap().0.to_owned();
    let mut adapt = |old: &str, new: &str| {
        assert!(config.contains(old), "the manual has no {old}");
        config = config.replace(old, new);
    };
    adapt("bind :8000", &format!("bind {}", ports[3]));
    adapt("/etc/haproxy/authority.pem", text(&authority));
    for (place, port) in ports[..3].iter().enumerate() {
        adapt(&format!("10.0.0.{}:8000", place + 1), &port.to_string());
        nodes.own_sections[place] = format!("[dynamodb]\nlisten = \"{port}\"\n");
        nodes.kill(place);
        nodes.restart(place);
    }
    assert!(!config.contains("10.0.0."), "{config}");
    nodes.init(3);
    create(&nodes.connect().await, "counters", 6).await;
    let native = nodes.natives[0].to_string();
    let key = nodes.admin(&["keys", "create", "app", "--write", "*", "--json", "--node", &native]);
    let key: Value = serde_json::from_slice(&key.stdout).unwrap();
    let [id, secret] = ["AccessKeyId", "SecretAccessKey"].map(|it| key[it].as_str().unwrap());
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&authority).unwrap()).unwrap();
    let tls = Arc::new(ClientConfig::builder().with_root_certificates(roots).with_no_client_auth());
    let caller =
        |at| Caller { at, tls: tls.clone(), key: (id.into(), secret.into()), stream: None };
    let await_serving = |at| wait_for("serving", || caller(at).increment("first").is_ok());
    ports[..3].iter().copied().for_each(await_serving);
    let file = dir.path().join("haproxy.cfg");
    std::fs::write(&file, config).unwrap();
    let mut haproxy = Command::new("haproxy");
    haproxy.args(["-db", "-q", "-f", text(&file)]).stdin(Stdio::null());
    let _haproxy = OwnedChild(haproxy.spawn().unwrap());
    await_serving(ports[3]);

    let is_over = Arc::new(AtomicBool::new(false));
    let start = |number: u64| {
        let (mut caller, is_over) = (caller(ports[3]), is_over.clone());
        std::thread::spawn(move || {
            let mut count = 0;
            while !is_over.load(Relaxed) {
                caller.increment(&number.to_string())?;
                count += 1;
                std::thread::sleep(Duration::from_millis(5 + 5 * number));
            }
            io::Result::Ok(count)
        })
    };
    let callers = Vec::from_iter((0..9).map(start));
    for place in 0..3 {
        let name = nodes.natives[place].to_string();
        let output = nodes.admin(&["can-stop", &name, "--wait", "--timeout", "60s"]);
        assert_eq!(code(&output), 0, "{}", stderr(&output));
        let stopping = nodes.take(place);
        stopping.signal("TERM");
        wait_for("draining", || stopping.said().contains("failing the health check"));
        let next = nodes.natives[(place + 1) % 3].to_string();
        assert_eq!(code(&nodes.admin(&["can-stop", &next])), 24, "a stopping node does not count");
        stopping.ended_well();
        nodes.restart(place);
        wait_for("ready", || http::get(nodes.node(place).http(), "/ready").code == 200);
    }
    is_over.store(true, Relaxed);
    let table = nodes.connect_patiently().await.table("counters").await.unwrap();
    for (number, caller) in callers.into_iter().enumerate() {
        let count = caller.join().unwrap().expect("no request fails");
        let key = Item::new().with("id", number.to_string());
        let item = table.get(&key).consistent(true).send().await.unwrap().unwrap();
        assert_eq!(item.get("n").unwrap().as_i64(), Some(count));
    }
}
