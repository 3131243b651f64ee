//! A directory or an S3 bucket, through the crate `object_store`. S3 needs a tokio runtime with I/O and timers.

mod foreign;
mod key;
mod proxy_pages;
mod staging;
mod walk;

use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt as _, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    Certificate, ClientConfigKey, ClientOptions, ObjectStore, ObjectStoreExt, RetryConfig,
};

use super::{Entry, ObjectError, Objects, PAGE_ENTRIES, TrafficCounter, list_after};
pub use key::RenewableKey;

const NO_SYSTEM_CAS: Key = Key::Client(ClientConfigKey::NoSystemCertificates);
const NO_SUCH_BUCKET: &str = "<Code>NoSuchBucket</Code>";
const NO_SUCH_KEY: &str = "<Code>NoSuchKey</Code>";
const INVALID_OBJECT_STATE: &str = "<Code>InvalidObjectState</Code>";
/// Responses that no retry changes. Other 400s, such as for an expired token or a slow upload, can pass.
const MISCONFIGURED: [&str; 9] = [
    "redirect without LOCATION",
    "301 Moved Permanently",
    "405 Method Not Allowed",
    "501 Not Implemented",
    "<Code>AuthorizationHeaderMalformed<",
    "<Code>IllegalLocationConstraintException<",
    "<Code>InvalidArgument<",
    "<Code>InvalidBucketName<",
    "<Code>InvalidRequest<",
];

/// Where an archive is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Location {
    /// A directory, `file:///directory` or `s3://bucket/prefix`.
    pub url: String,
    /// The URL of an S3-compatible server, which may use `http`. The default is `AWS_ENDPOINT_URL`, then AWS.
    pub endpoint: Option<String>,
    /// The default is `AWS_REGION`, then `us-east-1`.
    pub region: Option<String>,
    /// Whether the bucket is named in the path instead of the host name. The default is true with an endpoint.
    pub path_style: Option<bool>,
    /// Whether to ask EC2's instance metadata service if the environment has no credentials.
    pub instance_credentials: bool,
}

/// An open [`Location`]. Clones share connections, and may move to other threads.
#[derive(Clone, Debug)]
pub struct Bucket {
    store: Arc<dyn ObjectStore>,
    marker: Option<Path>,
    directory: Option<PathBuf>,
    bulk: Option<Arc<Bulk>>,
    traffic: TrafficCounter,
}

/// A second client, which deletes with DeleteObjects. Some servers lack that, so single deletions avoid it.
struct Bulk {
    builder: AmazonS3Builder,
    prefix: Path,
    store: OnceLock<Option<PrefixStore<AmazonS3>>>,
}

/// The builder would show its key.
impl std::fmt::Debug for Bulk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Bulk")
    }
}

impl Bucket {
    fn new(store: impl ObjectStore) -> Bucket {
        Bucket {
            store: Arc::new(store),
            marker: None,
            directory: None,
            bulk: None,
            traffic: TrafficCounter::default(),
        }
    }

    /// Makes requests fail while this object is absent. An unmounted directory would otherwise accept uploads that
    /// no restore finds, and seem to have lost all others.
    #[must_use]
    pub fn requiring(self, marker: Option<&str>) -> Bucket {
        Bucket { marker: marker.map(Path::from), ..self }
    }

    /// Adds its requests to this counter.
    #[must_use]
    pub fn counting(self, traffic: TrafficCounter) -> Bucket {
        Bucket { traffic, ..self }
    }

    fn request<'a, T: 'a>(
        &'a self,
        what: String,
        request: impl Future<Output = T> + 'a,
    ) -> LocalBoxFuture<'a, T> {
        Box::pin(self.traffic.waits().watch(what, request))
    }

    async fn check_marker(&self) -> Result<(), ObjectError> {
        let Some(marker) = &self.marker else { return Ok(()) };
        self.store.head(marker).await.map(drop).map_err(|error| {
            ObjectError::Unavailable(format!("the archive's file system is not mounted: {error}"))
        })
    }

    /// Opens an existing directory or bucket, without sending a request. Credentials come from the `AWS_*` variables.
    pub fn open(location: &Location) -> Result<Bucket, ObjectError> {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Bucket::open_with(location, variables)
    }

    /// Like [`Bucket::open`], but creates a missing directory.
    pub fn create(location: &Location) -> Result<Bucket, ObjectError> {
        if let Some(directory) = location.directory() {
            // The archive has all items, so other users get no access to a new one.
            let created = std::fs::DirBuilder::new().recursive(true).mode(0o770).create(directory);
            created.map_err(|error| location.invalid(error))?;
        }
        Bucket::open(location)
    }

    /// Like [`Bucket::open`], with these variables instead of the environment's.
    pub fn open_with(
        location: &Location,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Bucket, ObjectError> {
        Bucket::open_renewable(location, variables.into_iter().collect(), &RenewableKey::default())
    }

    /// Like [`Bucket::open_with`]. If `key` has a value, its current one replaces the key in the variables.
    pub fn open_renewable(
        location: &Location,
        variables: Vec<(String, String)>,
        key: &RenewableKey,
    ) -> Result<Bucket, ObjectError> {
        if let Some(directory) = location.directory() {
            if !std::fs::metadata(directory).map_err(|error| location.invalid(error))?.is_dir() {
                return Err(location.invalid("it is not a directory"));
            }
            // All objects must go to one directory, even if a symbolic link changes later.
            let directory = std::fs::canonicalize(directory).map_err(|it| location.invalid(it))?;
            let store =
                LocalFileSystem::new_with_prefix(&directory).map_err(|it| location.invalid(it))?;
            let store = store.with_fsync(true).with_automatic_cleanup(true);
            return Ok(Bucket { directory: Some(directory), ..Bucket::new(store) });
        }
        let (mut builder, prefix) = location.s3(variables)?;
        if key.current().is_some() {
            builder = builder.with_credentials(Arc::new(key.clone()));
        }
        // reqwest takes the process's provider. An error means that one is installed already.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let store = builder.clone().build().map_err(|error| {
            match builder.clone().with_config(NO_SYSTEM_CAS, "true").build() {
                Ok(_) => location.invalid(
                    "this system has no CA certificates; install the package ca-certificates, or set AWS_CA_BUNDLE",
                ),
                Err(_) => location.invalid(error),
            }
        })?;
        let bucket = Bucket::new(PrefixStore::new(store, prefix.clone()));
        let builder = builder.with_disable_bulk_delete(false);
        Ok(Bucket {
            bulk: Some(Arc::new(Bulk { builder, prefix, store: OnceLock::new() })),
            ..bucket
        })
    }
}

impl Location {
    /// The location with default settings.
    pub fn new(url: impl Into<String>) -> Location {
        Location { url: url.into(), ..Location::default() }
    }

    /// The directory, if it is one.
    #[must_use]
    pub fn directory(&self) -> Option<&str> {
        self.url.strip_prefix("file://").or((!self.url.contains("://")).then_some(&self.url))
    }

    fn invalid(&self, problem: impl std::fmt::Display) -> ObjectError {
        ObjectError::Configuration(format!("cannot open the archive {}: {problem}", self.url))
    }

    /// Options that also trust the CAs in a PEM file.
    fn trusting(&self, file: &str) -> Result<ClientOptions, ObjectError> {
        let invalid =
            |problem: String| self.invalid(format!("AWS_CA_BUNDLE names {file}: {problem}"));
        let pem = std::fs::read(file).map_err(|error| invalid(error.to_string()))?;
        let found = Certificate::from_pem_bundle(&pem).ok().filter(|it| !it.is_empty());
        let found = found.ok_or_else(|| invalid("it has no certificate in PEM format".into()))?;
        Ok(found.into_iter().fold(ClientOptions::new(), ClientOptions::with_root_certificate))
    }

    fn s3(
        &self,
        mut variables: Vec<(String, String)>,
    ) -> Result<(AmazonS3Builder, Path), ObjectError> {
        // AWS's SDKs take an empty variable for an unset one.
        variables.retain(|(_, value)| !value.is_empty());
        let rest = self.url.strip_prefix("s3://").unwrap_or_default();
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.is_empty() {
            return Err(self.invalid("use a directory or s3://BUCKET/PREFIX"));
        }
        let mut builder = AmazonS3Builder::new();
        let get = |name: &str| variables.iter().find(|it| it.0 == name);
        if let Some((_, file)) = get("AWS_CA_BUNDLE") {
            builder = builder.with_client_options(self.trusting(file)?);
        }
        // Object Lock requires a checksum, and some S3-compatible servers reject one.
        if !get("AWS_REQUEST_CHECKSUM_CALCULATION")
            .is_some_and(|it| it.1.eq_ignore_ascii_case("when_required"))
        {
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }
        for (name, value) in variables.into_iter().filter(|(name, _)| name.starts_with("AWS_")) {
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                builder = builder.with_config(key, value);
            }
        }
        let has = |key| builder.get_config_value(&key).is_some();
        let has_key = has(Key::AccessKeyId);
        let has_credentials = has_key
            || has(Key::WebIdentityTokenFile) && has(Key::RoleArn)
            || has(Key::ContainerCredentialsRelativeUri)
            || has(Key::ContainerCredentialsFullUri) && has(Key::ContainerAuthorizationTokenFile);
        if !has_credentials && !self.instance_credentials {
            return Err(self.invalid(
                "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, set AWS_PROFILE to a profile that has a key in \
                 ~/.aws/credentials, or enable instance credentials",
            ));
        }
        let configured = [Key::S3Endpoint, Key::Endpoint].map(|key| builder.get_config_value(&key));
        let endpoint = self.endpoint.clone().or(configured.into_iter().flatten().next());
        // A bucket with a dot in its name does not match AWS's wildcard certificate.
        let path_style = self.path_style.unwrap_or(endpoint.is_some() || bucket.contains('.'));
        if let Some(endpoint) = endpoint {
            let Some((scheme @ ("http" | "https"), host)) = endpoint.split_once("://") else {
                return Err(self.invalid("the endpoint must begin with http:// or https://"));
            };
            let subdomain = if path_style { String::new() } else { format!("{bucket}.") };
            builder = builder
                .with_config(Key::S3Endpoint, format!("{scheme}://{subdomain}{host}"))
                .with_allow_http(scheme == "http");
            if scheme == "http" && has_key {
                builder = builder.with_config(NO_SYSTEM_CAS, "true");
            }
        }
        if let Some(region) = &self.region {
            builder = builder.with_region(region);
        }
        // Callers retry too, and should learn of an outage soon.
        let retry_timeout = Duration::from_secs(20);
        let builder = builder
            .with_http_connector(proxy_pages::CheckingConnector)
            .with_bucket_name(bucket)
            .with_virtual_hosted_style_request(!path_style)
            .with_disable_bulk_delete(true)
            .with_config(Key::Client(ClientConfigKey::Timeout), "60s")
            .with_retry(RetryConfig { max_retries: 2, retry_timeout, ..RetryConfig::default() });
        Ok((builder, Path::parse(prefix).map_err(|error| self.invalid(error))?))
    }
}

fn failure(error: object_store::Error) -> ObjectError {
    use object_store::Error::{PermissionDenied, Unauthenticated};
    // The cause, such as a refused connection, is often only in the last source.
    let mut text = error.to_string();
    let sources = std::iter::successors(std::error::Error::source(&error), |it| it.source());
    if let Some(cause) = sources.last().map(ToString::to_string).filter(|it| !text.contains(it)) {
        text = format!("{text}: {cause}");
    }
    if text.contains(NO_SUCH_BUCKET) {
        return ObjectError::Configuration("the bucket does not exist; create it first".into());
    }
    if matches!(error, object_store::Error::InvalidPath { .. }) {
        return ObjectError::Configuration(format!("rename or move this object: {text}"));
    }
    if text.contains(INVALID_OBJECT_STATE) {
        return ObjectError::Cold(without_xml(text));
    }
    if MISCONFIGURED.iter().any(|it| text.contains(it)) {
        let advice =
            "the object store rejects the request; check the bucket's name, region and endpoint";
        return ObjectError::Configuration(format!("{advice}: {}", without_xml(text)));
    }
    let text = without_xml(text);
    let is_denied = matches!(error, PermissionDenied { .. } | Unauthenticated { .. })
        || text.contains("403 Forbidden");
    if is_denied { ObjectError::Denied(text) } else { ObjectError::Unavailable(text) }
}

/// Replaces S3's error document with its message, which fits a line.
fn without_xml(text: String) -> String {
    let shorten = || {
        let (before, document) = text.split_once("<?xml")?;
        let message = document.split_once("<Message>")?.1.split_once("</Message>")?.0;
        Some(format!("{before}{message}"))
    };
    shorten().unwrap_or(text)
}

/// **Rule (evidence).** Only the store's own word counts: a proxy may respond with 404 while the store restarts.
fn is_absent(error: &object_store::Error) -> bool {
    match error {
        object_store::Error::NotFound { source, .. } => {
            source.is::<std::io::Error>() || source.to_string().contains(NO_SUCH_KEY)
        }
        _ => false,
    }
}

impl Objects for Bucket {
    fn put<'a>(
        &'a self,
        path: &'a str,
        bytes: Vec<u8>,
    ) -> LocalBoxFuture<'a, Result<(), ObjectError>> {
        self.request(format!("the upload of {path}"), async move {
            self.check_marker().await?;
            self.traffic.count(|it| {
                it.puts += 1;
                it.uploaded_bytes += bytes.len() as u64;
            });
            self.store(&path.into(), bytes.into()).await?;
            self.check_marker().await
        })
    }

    fn get<'a>(&'a self, path: &'a str) -> LocalBoxFuture<'a, Result<Vec<u8>, ObjectError>> {
        self.request(format!("the download of {path}"), async move {
            self.traffic.count(|it| it.gets += 1);
            match self.store.get(&path.into()).await {
                Err(error) if is_absent(&error) => {
                    self.check_marker().await.and(Err(ObjectError::NotFound))
                }
                found => {
                    let bytes = found.map_err(failure)?.bytes().await.map_err(failure)?;
                    self.traffic.count(|it| it.downloaded_bytes += bytes.len() as u64);
                    Ok(bytes.into())
                }
            }
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> LocalBoxFuture<'a, Result<Vec<Entry>, ObjectError>> {
        self.request(format!("the listing of {folder}"), async move {
            let listed =
                self.store.list_with_delimiter(Some(&folder.into())).await.map_err(failure)?;
            self.check_marker().await?;
            let folders = listed.common_prefixes.iter().map(|path| (path, 0));
            let objects = listed.objects.iter().map(|object| (&object.location, object.size));
            let entry = |(path, bytes): (&Path, u64)| {
                Some(Entry { name: path.filename()?.to_owned(), bytes })
            };
            let entries = Vec::from_iter(folders.chain(objects).filter_map(entry));
            self.traffic.count(|it| it.lists += entries.len().div_ceil(PAGE_ENTRIES).max(1) as u64);
            Ok(entries)
        })
    }

    fn holds_object<'a>(
        &'a self,
        folder: &'a str,
    ) -> LocalBoxFuture<'a, Result<bool, ObjectError>> {
        // `object_store`'s walk of a directory would read a thousand files, and take an unreadable one for none.
        if let Some(directory) = &self.directory {
            return Box::pin(async move {
                for entry in self.list(folder).await? {
                    let path = [folder, &entry.name].join(if folder.is_empty() { "" } else { "/" });
                    let is_folder = entry.bytes == 0 && directory.join(&path).is_dir();
                    if !is_folder || self.holds_object(&path).await? {
                        return Ok(true);
                    }
                }
                Ok(false)
            });
        }
        self.request(format!("the listing of {folder}"), async move {
            self.traffic.count(|it| it.lists += 1);
            let first = self.store.list(Some(&folder.into())).next().await;
            Ok(first.transpose().map_err(failure)?.is_some())
        })
    }

    fn list_page<'a>(
        &'a self,
        folder: &'a str,
        after: &'a str,
    ) -> LocalBoxFuture<'a, Result<Vec<Entry>, ObjectError>> {
        self.request(format!("the listing of {folder}"), async move {
            // Only S3 lists in order.
            if self.directory.is_some() {
                return list_after(self, folder, after).await;
            }
            self.traffic.count(|it| it.lists += 1);
            let (prefix, mut entries) = (Path::from(folder), Vec::new());
            let mut listed = match after {
                "" => self.store.list(Some(&prefix)),
                _ => {
                    self.store.list_with_offset(Some(&prefix), &format!("{folder}/{after}").into())
                }
            };
            while entries.len() < PAGE_ENTRIES
                && let Some(object) = listed.next().await
            {
                let object = object.map_err(failure)?;
                let name = object
                    .location
                    .as_ref()
                    .get(prefix.as_ref().len() + 1..)
                    .filter(|it| *it > after && !it.contains('/'));
                entries.extend(name.map(|it| Entry { name: it.to_owned(), bytes: object.size }));
            }
            Ok(entries)
        })
    }

    fn delete<'a>(&'a self, path: &'a str) -> LocalBoxFuture<'a, Result<(), ObjectError>> {
        self.request(format!("the deletion of {path}"), async move {
            self.traffic.count(|it| it.deletes += 1);
            match self.store.delete(&path.into()).await {
                Err(error) if is_absent(&error) => Ok(()),
                result => result.map_err(failure),
            }
        })
    }

    /// A file system may discard a deleted file's blocks at once. A WAL on that device would wait for all such discards.
    fn deletions_max(&self) -> usize {
        if self.directory.is_some() { 1 } else { super::DELETIONS_MAX }
    }

    fn delete_in_bulk<'a>(&'a self, paths: &'a [String]) -> LocalBoxFuture<'a, bool> {
        self.request(format!("the deletion of {} objects", paths.len()), async move {
            let Some(Bulk { builder, prefix, store }) = self.bulk.as_deref() else { return false };
            let open = || Some(PrefixStore::new(builder.clone().build().ok()?, prefix.clone()));
            let Some(store) = store.get_or_init(open) else { return false };
            self.traffic.count(|it| it.deletes += paths.len().div_ceil(PAGE_ENTRIES) as u64);
            let paths = Vec::from_iter(paths.iter().map(|it| Path::from(it.as_str())));
            store
                .delete_stream(stream::iter(paths).map(Ok).boxed())
                .all(async |it| it.is_ok())
                .await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unmounted_directory_takes_no_object_and_reports_none_as_lost() {
        let dir = tempfile::tempdir().unwrap();
        let (root, away) = (dir.path().join("archive"), dir.path().join("away"));
        let bucket = Bucket::create(&Location::new(root.to_str().unwrap())).unwrap();
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
            bucket.put("marker", Vec::new()).await.unwrap();
            let bucket = bucket.requiring(Some("marker"));
            bucket.put("log/1", vec![1]).await.unwrap();
            std::fs::rename(&root, &away).unwrap();
            let errors = [
                bucket.put("log/2", vec![2]).await.err(),
                bucket.get("log/1").await.err(),
                bucket.list("log").await.err(),
            ];
            assert!(errors.iter().all(|it| matches!(it, Some(ObjectError::Unavailable(_)))));
            assert!(!root.exists());
            std::fs::rename(&away, &root).unwrap();
            assert_eq!(bucket.get("log/1").await.unwrap(), [1]);
        });
    }

    #[test]
    fn a_request_that_the_file_system_blocks_is_visible_until_it_ends() {
        let (dir, traffic) = (tempfile::tempdir().unwrap(), TrafficCounter::default());
        // Opening a named pipe blocks until it has a writer.
        let pipe = dir.path().join("pipe");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        let bucket = Bucket::create(&Location::new(dir.path().to_str().unwrap())).unwrap();
        let bucket = bucket.counting(traffic.clone());
        let reader = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let _ = runtime.block_on(bucket.get("pipe"));
        });
        while traffic.waits().longest().is_none() && !reader.is_finished() {
            std::thread::sleep(Duration::from_millis(1));
        }
        assert_eq!(traffic.waits().longest().unwrap().1, "the download of pipe");
        drop(std::fs::File::options().write(true).open(&pipe).unwrap());
        reader.join().unwrap();
        assert_eq!(traffic.waits().longest(), None);
    }

    #[test]
    fn the_errors_of_s3_say_what_to_do() {
        let error = |status: &str, code: &str| object_store::Error::NotFound {
            path: "p".into(),
            source: format!(
                "{status}: <?xml?>\n<Error><Code>{code}</Code><Message>Why.</Message></Error>"
            )
            .into(),
        };
        assert!(is_absent(&error("404", "NoSuchKey")) && !is_absent(&error("404", "NoSuchBucket")));
        assert!(matches!(failure(error("404", "NoSuchBucket")), ObjectError::Configuration(_)));
        let cold = failure(error("403 Forbidden", "InvalidObjectState")).to_string();
        assert!(cold.contains("cold storage class") && !cold.contains("credentials"), "{cold}");
        let denied = failure(error("403 Forbidden", "SignatureDoesNotMatch"));
        assert!(
            matches!(denied, ObjectError::Denied(text) if text.ends_with("403 Forbidden: Why."))
        );
    }
}
