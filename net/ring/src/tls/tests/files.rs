//! PEM files as other tools leave them.

use std::fs;

use forebay_wire::tls::{Credentials, https_server};

use super::authority::{Authority, Time};
use crate::tls::{NodeTls, validities};

#[test]
fn joined_files_keep_every_certificate_and_an_incomplete_one_is_an_error() {
    let authority = Authority::new();
    let files = authority.issue("a", "node.a", Time::Now);
    let expired = authority.issue("b", "node.b", Time::Past);
    let [first, second, key] = [&files.certificate, &expired.certificate, &files.key]
        .map(|it| fs::read_to_string(it).unwrap());
    fs::write(&files.key, format!("\u{feff}{key}")).unwrap();
    for chain in [format!("{}{second}", first.trim()), format!("\u{feff}{first}\u{feff}{second}")] {
        fs::write(&files.certificate, &chain).unwrap();
        // The second certificate ends first.
        assert_eq!(Credentials::read(&files).unwrap().ends_at(), Some(validities(&second)[0].end));
        https_server(&files.certificate, &files.key).unwrap();
    }
    fs::write(&files.certificate, format!("{}\n{second}", &first[..200])).unwrap();
    let error = https_server(&files.certificate, &files.key).unwrap_err().to_string();
    assert!(error.contains("of its 2 certificates"), "{error}");
}

#[test]
fn an_unusable_key_is_refused_with_its_cause() {
    let authority = Authority::new();
    let files = authority.issue("a", "node.a", Time::Now);
    let encrypted = fs::read_to_string(&files.key).unwrap().replace("PRIVATE", "ENCRYPTED PRIVATE");
    // The private scalar 1 on P-521, in PKCS #8.
    let p521 = format!(
        "-----BEGIN {0}-----\nMGACAQAwEAYHKoZIzj0CAQYFK4EEACMESTBHAgEBBEIAAAAAAAAAAAAAAAAAAAAA\n\
         AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAE=\n-----END {0}-----\n",
        "PRIVATE KEY"
    );
    for (key, cause) in [(encrypted, "is encrypted"), (p521, "P-521")] {
        fs::write(&files.key, key).unwrap();
        let error = NodeTls::read(&files).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}
