//! Creates a cluster's CA, and the certificates of its nodes, clients and operators.
//!
//! | files in DIR | subjectAltName | given to |
//! |---|---|---|
//! | `authority.pem` | | every node and client |
//! | `authority.key` | | no server; it signs new certificates |
//! | `NAME.pem`, `NAME.key` | `node.NAME` | that node |
//! | `client.pem`, `client.key` | `client.client` | operators, for tables and items |
//! | `NAME.pem`, `NAME.key` of `--client` | `client.NAME`, and the mark that it needs a grant | that application |
//! | `operator.pem`, `operator.key` | `operator.operator` | operators |
//! | `region.NAME.pem`, `region.NAME.key` | `region.NAME` | the operator of that other region |
//!
//! Keys are ECDSA on P-256, readable only by their owner. Existing files are kept unless they are
//! renewed. Certificates from another CA work too, if they have these names.

pub(crate) mod ca;
pub(crate) mod folders;

use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use forebay_net::rights::OPERATORS_CLIENT;
use forebay_net::tls::{self, NEEDS_GRANT, Role};
use forebay_server::exit::{Exit, Failure};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose};

pub(crate) const AUTHORITY_DAYS: u64 = 3650;
/// The default lifetime of a certificate. With its backdating, it stays within the 825 days that Apple's verifier accepts.
pub(crate) const DAYS: u64 = 820;
pub(crate) const DAY: Duration = Duration::from_secs(86_400);

/// Whom a certificate is for. Its files bear the name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    /// None for another region, whose name has the prefix already.
    pub(crate) role: Option<Role>,
    name: String,
    /// Where HTTPS clients reach a node.
    pub(crate) hosts: Vec<String>,
}

impl Holder {
    /// A bare name means a node, unless the directory's certificate of that name has another role.
    pub(crate) fn with_role_from(self, directory: &Path) -> Holder {
        match tls::describe(&directory.join(format!("{}.pem", self.name))) {
            Ok((Some((role, _)), _)) if self.role == Some(Role::Node) => {
                Holder { role: Some(role), ..self }
            }
            Ok((None, _)) if self.name.starts_with(tls::REGION_PREFIX) => {
                Holder { role: None, ..self }
            }
            _ => self,
        }
    }

    fn new(role: Role, name: &str) -> Holder {
        Holder { role: Some(role), name: name.to_owned(), hosts: Vec::new() }
    }
}

pub(crate) fn holder(text: &str) -> Result<Holder, String> {
    match text {
        "client" => Ok(Holder::new(Role::Client, text)),
        "operator" => Ok(Holder::new(Role::Operator, text)),
        _ => own_name(text).map(|name| Holder::new(Role::Node, &name)),
    }
}

pub(crate) fn client_name(text: &str) -> Result<Holder, String> {
    own_name(text).map(|name| Holder::new(Role::Client, &name))
}

pub(crate) fn operator_name(text: &str) -> Result<Holder, String> {
    own_name(text).map(|name| Holder::new(Role::Operator, &name))
}

pub(crate) fn region_name(text: &str) -> Result<Holder, String> {
    forebay_core::global::check_region_name(text)?;
    Ok(Holder { role: None, name: format!("{}{text}", tls::REGION_PREFIX), hosts: Vec::new() })
}

fn own_name(text: &str) -> Result<String, String> {
    let is_fine = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let label = |label: &str| {
        (1..=32).contains(&label.len())
            && label.bytes().all(|byte| is_fine(byte) || byte == b'-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    if matches!(text, "authority" | "client" | "operator") {
        return Err("that name is reserved".to_owned());
    }
    match text.len() <= 128 && text.split('.').all(label) {
        true => Ok(text.to_owned()),
        false => {
            Err("a name consists of a-z, 0-9, '-' and '.', as in `a` or `east.rack-1`".to_owned())
        }
    }
}

/// An IP address or a DNS name, in the form that certificates use.
pub(crate) fn host(text: &str) -> Result<String, String> {
    if let Ok(ip) = text.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() {
        return Ok(ip.to_string());
    }
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            && !label.starts_with('-')
    };
    let is_numeric = text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    match text.len() <= 253 && text.split('.').all(is_label) && !is_numeric {
        true => Ok(text.to_ascii_lowercase()),
        false => Err("expected an IP address or a host name, without a port".to_owned()),
    }
}

/// Creates the missing certificates for these nodes, for clients and for operators, and returns
/// their paths.
pub(crate) fn make(
    directory: &Path,
    nodes: &[String],
    days: u64,
    renew: bool,
) -> Result<Vec<PathBuf>, Failure> {
    let nodes: Vec<Holder> = nodes.iter().map(|name| Holder::new(Role::Node, name)).collect();
    make_for(directory, &nodes, days, renew)
}

/// Makes the CA and the certificates of a new cluster, whose nodes are given by name and host.
pub(crate) fn make_for_hosts<'a>(
    directory: &Path,
    nodes: impl Iterator<Item = (&'a str, &'a str)>,
) -> Result<(), Failure> {
    let node = |(name, host): (_, &str)| Holder {
        hosts: vec![host.to_owned()],
        ..Holder::new(Role::Node, name)
    };
    make_for(directory, &nodes.map(node).collect::<Vec<_>>(), DAYS, false).map(drop)
}

/// Fails for a holder without a certificate. A mistyped name must not get one, while the real one expires.
pub(crate) fn check_renewable(directory: &Path, named: &[Holder]) -> Result<(), Failure> {
    let mut paths = named.iter().map(|holder| directory.join(format!("{}.pem", holder.name)));
    let Some(path) = paths.find(|path| !path.exists()) else { return Ok(()) };
    let advice = "--list shows the names, and without --renew a new certificate is issued";
    Err(Failure::new(Exit::Usage, format!("there is no {} to renew; {advice}", path.display())))
}

pub(crate) fn make_for(
    directory: &Path,
    named: &[Holder],
    days: u64,
    renew: bool,
) -> Result<Vec<PathBuf>, Failure> {
    std::fs::create_dir_all(directory).map_err(|error| failed(directory, error))?;
    let mut made = Vec::new();
    let issuer = ca::issuer(directory, &mut made)?;
    let all = [Holder::new(Role::Client, "client"), Holder::new(Role::Operator, "operator")];
    // The shared client and operator certificates are created if missing, but renewed only by name.
    let missing = all.iter().filter(|holder| !named.contains(holder));
    let missing = missing.filter(|holder| !directory.join(format!("{}.pem", holder.name)).exists());
    for Holder { role, name, hosts } in named.iter().chain(missing) {
        let path = directory.join(format!("{name}.pem"));
        if path.exists() && !renew {
            continue;
        }
        let full = format!("{}{name}", role.map_or("", Role::prefix));
        let is_application = *role == Some(Role::Client) && full != OPERATORS_CLIENT;
        let hosts = match tls::full_name(&path) {
            _ if !hosts.is_empty() => hosts.clone(),
            // A renewal keeps the mark, or its absence.
            Ok(Some(old)) if old == full => tls::hosts(&path)?,
            _ => Vec::from_iter(is_application.then(|| NEEDS_GRANT.to_owned())),
        };
        // The role's name comes first: peers take the first that begins with `node.`.
        let names = [vec![full.clone()], hosts].concat();
        let mut params = CertificateParams::new(names).map_err(|error| failed(&path, error))?;
        // OpenSSL finds the issuer by key identifiers, and Python requires them.
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.distinguished_name.push(DnType::CommonName, full);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match role {
            Some(Role::Node) => {
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
            }
            _ => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };
        valid_for(&mut params, days);
        // Another region fetches its renewed certificate by itself, but never a key.
        let key_path = directory.join(format!("{name}.key"));
        let kept =
            std::fs::read_to_string(&key_path).ok().filter(|_| role.is_none() && path.exists());
        let key =
            kept.and_then(|it| KeyPair::from_pem(&it).ok()).map_or_else(|| generate(&path), Ok)?;
        let certificate = params.signed_by(&key, &issuer).map_err(|error| failed(&path, error))?;
        // The key first: a certificate that is there has its key.
        write(&key_path, &key.serialize_pem(), true)?;
        write(&path, &certificate.pem(), false)?;
        made.push(path);
    }
    Ok(made)
}

/// Whether the certificate in this file has no rights until an operator grants some.
pub(crate) fn needs_grant(path: &Path) -> bool {
    tls::hosts(path).is_ok_and(|names| names.iter().any(|it| it == NEEDS_GRANT))
}

fn valid_for(params: &mut CertificateParams, days: u64) {
    let now = SystemTime::now();
    // Clocks differ.
    params.not_before = (now - DAY).into();
    params.not_after = (now + DAY * u32::try_from(days).expect("a few thousand")).into();
}

fn generate(path: &Path) -> Result<KeyPair, Failure> {
    KeyPair::generate().map_err(|error| failed(path, error))
}

/// Replaces a file atomically.
fn write(path: &Path, text: &str, secret: bool) -> Result<(), Failure> {
    let new = path.with_extension("new");
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(if secret { 0o600 } else { 0o644 });
    options
        .open(&new)
        .and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()))
        .and_then(|()| std::fs::rename(&new, path))
        .map_err(|error| failed(path, error))
}

pub(crate) fn failed(path: &Path, error: impl std::fmt::Display) -> Failure {
    Failure::new(Exit::Other, format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use forebay_net::tls::{ClientTls, NodeTls, TlsFiles};

    use super::*;

    fn names(of: &[&str]) -> Vec<String> {
        of.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn what_is_made_is_what_nodes_and_clients_believe() {
        let dir = tempfile::tempdir().unwrap();
        let made = make(dir.path(), &names(&["a", "east.rack-1"]), 30, false).unwrap();
        assert_eq!(made.len(), 5);
        for name in ["a", "east.rack-1"] {
            let node = NodeTls::read(&TlsFiles::in_directory(dir.path(), name)).unwrap();
            assert_eq!(node.name(), name);
        }
        assert_eq!(ClientTls::in_directory(dir.path()).unwrap().name(), "client");
        assert_eq!(ClientTls::operator_in_directory(dir.path()).unwrap().name(), "operator");
        use std::os::unix::fs::PermissionsExt as _;
        for key in ["authority.key", "a.key", "client.key", "operator.key"] {
            let mode = std::fs::metadata(dir.path().join(key)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{key}");
        }
    }

    #[test]
    fn what_is_there_stays_and_more_names_come_from_the_same_authority() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str| std::fs::read(dir.path().join(name)).unwrap();
        make(dir.path(), &names(&["a"]), 30, false).unwrap();
        let before = ["authority.pem", "a.pem", "client.pem", "operator.pem"].map(read);
        let made = make(dir.path(), &names(&["a", "d"]), 30, false).unwrap();
        assert_eq!(made, [dir.path().join("d.pem")]);
        assert_eq!(["authority.pem", "a.pem", "client.pem", "operator.pem"].map(read), before);
        NodeTls::read(&TlsFiles::in_directory(dir.path(), "d")).unwrap();
        let made = make(dir.path(), &names(&["a"]), 30, true).unwrap();
        assert_eq!(made, [dir.path().join("a.pem")]);
        assert_ne!(read("a.pem"), before[1]);
        NodeTls::read(&TlsFiles::in_directory(dir.path(), "a")).unwrap();
        std::fs::remove_file(dir.path().join("authority.key")).unwrap();
        let failure = make(dir.path(), &names(&["e"]), 30, false).unwrap_err();
        assert!(failure.message.contains("authority.key"), "{}", failure.message);
    }

    #[test]
    fn clients_and_operators_can_be_renewed_and_have_names_of_their_own() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str| std::fs::read(dir.path().join(name)).unwrap();
        make(dir.path(), &names(&["a"]), 30, false).unwrap();
        let before = ["a.pem", "client.pem", "operator.pem"].map(read);
        let client = holder("client").unwrap();
        assert_eq!(
            make_for(dir.path(), &[client], 60, true).unwrap(),
            [dir.path().join("client.pem")]
        );
        assert_eq!([read("a.pem"), read("operator.pem")], [&before[0][..], &before[2]]);
        assert_ne!(read("client.pem"), before[1]);
        ClientTls::in_directory(dir.path()).unwrap();
        let own = [client_name("shop").unwrap(), operator_name("ada").unwrap()];
        make_for(dir.path(), &own, 30, false).unwrap();
        let (shop, ends_at) = tls::describe(&dir.path().join("shop.pem")).unwrap();
        assert_eq!(shop, Some((Role::Client, "shop".to_owned())));
        let (ada, _) = tls::describe(&dir.path().join("ada.pem")).unwrap();
        assert_eq!(ada, Some((Role::Operator, "ada".to_owned())));
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let left = ends_at.unwrap() - now;
        assert!((29 * 86_400..=30 * 86_400).contains(&left), "{left}");
    }

    #[test]
    fn a_renewed_certificate_keeps_its_hosts() {
        let dir = tempfile::tempdir().unwrap();
        let hosts = names(&["10.0.0.1", "fd00::1", "node.example.com"]);
        let node = Holder { hosts: hosts.clone(), ..Holder::new(Role::Node, "a") };
        make_for(dir.path(), &[node], 30, false).unwrap();
        make(dir.path(), &names(&["a"]), 30, true).unwrap();
        assert_eq!(tls::hosts(&dir.path().join("a.pem")).unwrap(), hosts);
        assert_eq!(NodeTls::read(&TlsFiles::in_directory(dir.path(), "a")).unwrap().name(), "a");
        for bad in ["", "10.0.0", "10.0.0.1:4700", "a,b", "../a", "-o", "root@a"] {
            assert!(host(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_new_client_name_needs_a_grant_and_a_renewal_changes_no_rights() {
        let dir = tempfile::tempdir().unwrap();
        let marks = || {
            ["shop", "earlier", "client"]
                .map(|it| needs_grant(&dir.path().join(format!("{it}.pem"))))
        };
        let mut all =
            [client_name("shop"), client_name("earlier"), holder("client")].map(Result::unwrap);
        // A certificate with a host gets no mark, like those of earlier releases.
        all[1].hosts = names(&["example.com"]);
        make_for(dir.path(), &all, 30, false).unwrap();
        assert_eq!(marks(), [true, false, false]);
        all[1].hosts.clear();
        make_for(dir.path(), &all, 30, true).unwrap();
        assert_eq!(marks(), [true, false, false]);
    }

    #[test]
    fn names_that_no_certificate_could_bear_are_refused() {
        for bad in [
            "",
            "A",
            "a_b",
            "-a",
            "a..b",
            "client",
            "operator",
            "authority",
            "a/b",
            &"x".repeat(40),
        ] {
            assert!(own_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn only_a_certificate_that_exists_can_be_renewed() {
        let dir = tempfile::tempdir().unwrap();
        make(dir.path(), &names(&["a"]), 30, false).unwrap();
        let check = |name| check_renewable(dir.path(), &[holder(name).unwrap()]);
        assert!(check("a").is_ok() && check("client").is_ok());
        assert_eq!(check("aa").unwrap_err().exit, Exit::Usage);
    }

    #[test]
    fn a_default_certificate_spans_no_more_than_apples_verifier_accepts() {
        let mut params = CertificateParams::default();
        valid_for(&mut params, DAYS);
        // Both ends are inclusive.
        assert!((params.not_after - params.not_before).whole_seconds() < 825 * 86_400);
    }
}
