//! Loads PEM files into rustls configurations, for nodes and clients.
//!
//! Files that every peer would reject fail here, at start-up and with a specific error: a
//! certificate from another CA or for another role, an expired certificate, or a key that does not
//! match.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use forebay_core::text;
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite::{
    TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::ClientCertVerifier;
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::refusal::explain;
use super::role::{DialerVerifier, NodeVerifier, REGION_PREFIX, Role, name_after};
use super::{Records, TlsError, validity};

/// Where the certificates are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// This side's certificate, and those between it and the authority, in PEM.
    pub certificate: PathBuf,
    /// Its private key, in PEM.
    pub key: PathBuf,
    /// The certificate of the authority that vouches for everybody, in PEM.
    pub authority: PathBuf,
}

impl TlsFiles {
    /// As `forebay certs` names them: `authority.pem`, `NAME.pem` and `NAME.key` in a directory.
    #[must_use]
    pub fn in_directory(directory: &Path, name: &str) -> TlsFiles {
        TlsFiles {
            certificate: directory.join(format!("{name}.pem")),
            key: directory.join(format!("{name}.key")),
            authority: directory.join("authority.pem"),
        }
    }
}

/// AES first, as fast as the processors that this program is for make it.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::ring::default_provider();
    provider.cipher_suites =
        vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
    Arc::new(provider)
}

/// What the files hold. Each error says which file is wrong, and how.
pub struct Credentials {
    provider: Arc<CryptoProvider>,
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

/// A certificate's role and name.
type Holder = (Role, String);

/// What `forebay certs --list` shows of a file: its role and name, and when it ends, in seconds since 1970.
///
/// # Errors
/// It holds no certificate.
pub fn describe(path: &Path) -> Result<(Option<Holder>, Option<u64>), TlsError> {
    let chain = certificates(path)?;
    Ok((Role::first_of(Role::DIALERS, &chain[0]), validity::ends_at(&chain[0])))
}

/// The name in a file's first certificate, with the prefix of its role or that of regions.
///
/// # Errors
/// It holds no certificate.
pub fn full_name(path: &Path) -> Result<Option<String>, TlsError> {
    let chain = certificates(path)?;
    let mut prefixes = Role::DIALERS.iter().map(|role| role.prefix()).chain([REGION_PREFIX]);
    Ok(prefixes.find_map(|prefix| Some(prefix.to_owned() + &name_after(prefix, &chain[0])?)))
}

/// The host names and IP addresses for which the first certificate of a file is valid, without the name of its role.
/// They include the mark [`NEEDS_GRANT`](super::NEEDS_GRANT), so a renewal keeps it like a host.
///
/// # Errors
/// It holds no certificate.
pub fn hosts(path: &Path) -> Result<Vec<String>, TlsError> {
    let names = validity::alternative_names(&certificates(path)?[0]).unwrap_or_default();
    let role = full_name(path)?;
    Ok(names.into_iter().filter(|name| Some(name) != role.as_ref()).collect())
}

/// Prepares a PEM text for a parser that skips each marker which does not begin a line. Joining files with `cat` leaves
/// such markers, after a missing line break or a byte-order mark.
pub(super) fn normalized(pem: &str) -> String {
    pem.replace('\u{feff}', "").replace("----------BEGIN ", "-----\n-----BEGIN ")
}

fn read_pem(path: &Path, what: &'static str) -> Result<String, TlsError> {
    let bytes =
        std::fs::read(path).map_err(|source| TlsError::File { path: path.to_owned(), source })?;
    let text = text::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into());
    match text.contains("-----BEGIN ") {
        true => Ok(normalized(&text)),
        false => Err(TlsError::NotPem { path: path.to_owned(), what }),
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem = read_pem(path, "certificate")?;
    let found = Vec::from_iter(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
    match pem.matches("BEGIN CERTIFICATE-").count() {
        0 => Err(TlsError::NotPem { path: path.to_owned(), what: "certificate" }),
        count if count == found.len() => Ok(found),
        count => Err(TlsError::Certificate {
            path: path.to_owned(),
            problem: format!(
                "only {} of its {count} certificates can be read; the others are incomplete or altered",
                found.len()
            ),
        }),
    }
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let pem = read_pem(path, "private key")?;
    let unusable = |problem| TlsError::UnusableKey { path: path.to_owned(), problem };
    if ["BEGIN ENCRYPTED PRIVATE KEY", "Proc-Type: 4,ENCRYPTED"].iter().any(|it| pem.contains(it)) {
        return Err(unusable(
            "is encrypted; remove its passphrase with `openssl pkey -in FILE -out NEW_FILE`",
        ));
    }
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
        .map_err(|_| TlsError::NotPem { path: path.to_owned(), what: "private key" })?;
    rustls::crypto::ring::sign::any_supported_type(&key).map_err(|_| {
        unusable(
            "is of an unsupported kind, such as P-521; use ECDSA on P-256 or P-384, Ed25519, or RSA with 2048 to \
             4096 bits",
        )
    })?;
    Ok(key)
}

/// An HTTPS server that asks for no client certificate, and when its own certificate ends.
///
/// # Errors
/// A file is wrong; the error says which and how.
#[doc(hidden)]
pub fn https_server(
    certificate: &Path,
    key: &Path,
) -> Result<(Arc<ServerConfig>, Option<u64>), TlsError> {
    let chain = certificates(certificate)?;
    let ends_at = validity::ends_at(&chain[0]);
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the provider speaks TLS 1.2 and 1.3")
        .with_no_client_auth()
        .with_single_cert(chain, private_key(key)?)
        .map_err(|source| TlsError::Key {
            certificate: certificate.into(),
            key: key.into(),
            source,
        })?;
    config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
    Ok((Arc::new(config), ends_at))
}

impl Credentials {
    /// Reads the files; [`Credentials::name`] checks them.
    pub fn read(files: &TlsFiles) -> Result<Credentials, TlsError> {
        let mut roots = RootCertStore::empty();
        for certificate in certificates(&files.authority)? {
            roots.add(certificate).map_err(|error| TlsError::Certificate {
                path: files.authority.clone(),
                problem: format!("no CA certificate: {error}"),
            })?;
        }
        let chain = certificates(&files.certificate)?;
        let key = private_key(&files.key)?;
        Ok(Credentials { provider: provider(), roots: Arc::new(roots), chain, key })
    }

    /// The name in the certificate, which everybody else will check as it is checked here.
    pub fn name(&self, files: &TlsFiles, roles: &'static [Role]) -> Result<String, TlsError> {
        let problem = |problem: String| {
            Err(TlsError::Certificate { path: files.certificate.clone(), problem })
        };
        let [own, between @ ..] = &*self.chain else { unreachable!("an empty file was refused") };
        let Some((role, name)) = Role::first_of(roles, own) else {
            let prefixes: Vec<&str> = roles.iter().map(|role| role.prefix()).collect();
            let prefixes = prefixes.join(" or ");
            return problem(format!("the certificate has no name that begins with {prefixes}"));
        };
        let now = UnixTime::now();
        let dialer =
            DialerVerifier::new(roles, Arc::clone(&self.roots), Arc::clone(&self.provider));
        let dialer = dialer.expect("there is an authority");
        if let Err(error) = dialer.verify_client_cert(own, between, now) {
            return problem(explain(&error));
        }
        if role == Role::Node {
            let nobody = ServerName::try_from("node").expect("a name");
            let verifier = NodeVerifier::new(Arc::clone(&self.roots), &self.provider);
            if let Err(error) = verifier.verify_server_cert(own, between, &nobody, &[], now) {
                return problem(explain(&error));
            }
        }
        Ok(name)
    }

    /// Checks the files of another region as a node would.
    #[doc(hidden)]
    pub fn check_region(files: &TlsFiles) -> Result<(), TlsError> {
        let credentials = Credentials::read(files)?;
        let chain = &credentials.chain;
        let verified =
            credentials.verifier().verify_client_cert(&chain[0], &chain[1..], UnixTime::now());
        verified.map(drop).map_err(|error| TlsError::Certificate {
            path: files.certificate.clone(),
            problem: explain(&error),
        })
    }

    /// When the first certificate of the chain ends.
    pub fn ends_at(&self) -> Option<u64> {
        self.chain.iter().filter_map(|certificate| validity::ends_at(certificate)).min()
    }

    /// The CAs that are trusted.
    pub fn roots(&self) -> Arc<RootCertStore> {
        Arc::clone(&self.roots)
    }

    /// Checks the certificate of a node, a client or an operator as a handshake does.
    pub fn verifier(&self) -> Arc<dyn ClientCertVerifier> {
        let verifier = DialerVerifier::new(Role::DIALERS, self.roots(), Arc::clone(&self.provider));
        Arc::new(verifier.expect("there is an authority"))
    }

    /// For those who dial in one of `roles`.
    pub fn server(
        &self,
        files: &TlsFiles,
        roles: &'static [Role],
    ) -> Result<Arc<ServerConfig>, TlsError> {
        let roots = Arc::clone(&self.roots);
        let verifier = DialerVerifier::new(roles, roots, Arc::clone(&self.provider));
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&[&TLS13])
            .expect("the provider speaks TLS 1.3")
            .with_client_cert_verifier(Arc::new(verifier.expect("there is an authority")))
            .with_single_cert(self.chain.clone(), self.key.clone_key())
            .map_err(|source| key_error(files, source))?;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.ignore_client_order = true;
        Ok(Arc::new(config))
    }

    /// For dialing nodes.
    pub fn client(&self, files: &TlsFiles) -> Result<Arc<ClientConfig>, TlsError> {
        let verifier = NodeVerifier::new(Arc::clone(&self.roots), &self.provider);
        let mut config = ClientConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&[&TLS13])
            .expect("the provider speaks TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(self.chain.clone(), self.key.clone_key())
            .map_err(|source| key_error(files, source))?;
        config.resumption = Resumption::disabled();
        config.enable_sni = false;
        Ok(Arc::new(config))
    }
}

fn key_error(files: &TlsFiles, source: rustls::Error) -> TlsError {
    TlsError::Key { certificate: files.certificate.clone(), key: files.key.clone(), source }
}

/// Whom rustls is told that it dials; nobody looks at it (see the module `role`).
pub(super) fn any_node() -> ServerName<'static> {
    ServerName::try_from("node").expect("a name")
}

/// A client's certificates.
#[derive(Clone, Debug)]
pub struct ClientTls {
    config: Arc<ClientConfig>,
    name: String,
}

impl ClientTls {
    /// Reads the files of a client, an operator, or a node.
    ///
    /// # Errors
    /// A file is wrong; the error says which and how.
    pub fn read(files: &TlsFiles) -> Result<ClientTls, TlsError> {
        let credentials = Credentials::read(files)?;
        let name = credentials.name(files, Role::DIALERS)?;
        Ok(ClientTls { config: credentials.client(files)?, name })
    }

    /// Reads `authority.pem`, `client.pem` and `client.key` in a directory, as `forebay certs` makes
    /// them.
    ///
    /// # Errors
    /// A file is wrong; the error says which and how.
    pub fn in_directory(directory: &Path) -> Result<ClientTls, TlsError> {
        ClientTls::read(&TlsFiles::in_directory(directory, "client"))
    }

    /// The same of an operator: `operator.pem` and `operator.key`.
    ///
    /// # Errors
    /// A file is wrong; the error says which and how.
    pub fn operator_in_directory(directory: &Path) -> Result<ClientTls, TlsError> {
        ClientTls::read(&TlsFiles::in_directory(directory, "operator"))
    }

    /// The certificate that another region has issued for this one, in PEM. The error is a message for the user.
    #[doc(hidden)]
    pub fn of_region(authority: &str, certificate: &str, key: &str) -> Result<ClientTls, String> {
        let parse = |pem: &str| {
            CertificateDer::pem_slice_iter(normalized(pem).as_bytes()).flatten().collect::<Vec<_>>()
        };
        let (chain, mut roots) = (parse(certificate), RootCertStore::empty());
        if roots.add_parsable_certificates(parse(authority)).0 == 0 {
            return Err("the CA file has no certificate".to_owned());
        }
        let name = chain.first().and_then(|own| name_after(REGION_PREFIX, own));
        let name = name.ok_or("the certificate is not a region's; see `forebay certs --region`")?;
        let key = PrivateKeyDer::from_pem_slice(normalized(key).as_bytes())
            .map_err(|_| "the key file has no private key")?;
        let credentials = Credentials { provider: provider(), roots: Arc::new(roots), chain, key };
        let files = TlsFiles::in_directory(Path::new(""), &name);
        Ok(ClientTls {
            config: credentials.client(&files).map_err(|error| error.to_string())?,
            name,
        })
    }

    /// The name in the certificate, without its role.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// For those who drive rustls themselves. Nodes are believed by their role, whatever the name that
    /// is dialed.
    #[must_use]
    pub fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.config)
    }

    /// A connection's records, before its handshake.
    #[must_use]
    pub fn records(&self) -> Records {
        Records::dialing(Arc::clone(&self.config))
    }
}
