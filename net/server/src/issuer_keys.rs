//! Fetches an OIDC issuer's public keys from the HTTPS URL that the operator has given.

use std::time::Duration;

use forebay_dynamodb::auth::{IssuerKeys, KeySource};
use reqwest::{Certificate, Client, redirect};

use crate::exit::{Exit, Failure};

const TIMEOUT: Duration = Duration::from_secs(10);
/// The download ends beyond this size. A valid JWK set is smaller.
const BODY_BYTES_MAX: usize = 1 << 20;

/// Returns the JWK set, once it is known to be valid. This blocks, and must not run inside an async runtime.
///
/// # Errors
/// The server is unreachable or untrusted, or its response is no JWK set.
pub fn fetch(source: &KeySource) -> Result<String, Failure> {
    let failed = |problem: String| {
        Failure::new(Exit::Other, format!("cannot fetch {}: {problem}", source.url))
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let body =
        runtime.map_err(|it| failed(it.to_string()))?.block_on(get(source)).map_err(|error| {
            // Only the innermost error says what happened.
            let causes =
                std::iter::successors(Some(&error as &dyn std::error::Error), |it| it.source());
            failed(causes.last().map(ToString::to_string).unwrap_or_default())
        })?;
    let text = String::from_utf8_lossy(&body).into_owned();
    IssuerKeys::parse(&text).map(|_| text).map_err(failed)
}

async fn get(source: &KeySource) -> reqwest::Result<Vec<u8>> {
    // reqwest takes the process's provider. An error means that one is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let roots = match &source.authority {
        Some(pem) => Certificate::from_pem_bundle(pem.as_bytes())?,
        None => {
            let system = rustls_native_certs::load_native_certs().certs;
            system.iter().filter_map(|it| Certificate::from_der(it).ok()).collect()
        }
    };
    // The operator has vouched for one URL, so no redirect is followed.
    let client =
        Client::builder().tls_certs_only(roots).https_only(true).redirect(redirect::Policy::none());
    let mut response =
        client.timeout(TIMEOUT).build()?.get(&source.url).send().await?.error_for_status()?;
    let mut body = Vec::new();
    while body.len() <= BODY_BYTES_MAX
        && let Some(chunk) = response.chunk().await?
    {
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}
