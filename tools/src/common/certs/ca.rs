//! The cluster's CA, and its replacement while the cluster serves.
//!
//! ```text
//!   authority.pem   old ──── add ───► new, old ──────── end_old ───► new
//!   authority.key   old               new (the old key stays in authority.old.key until the end)
//!   certificates    signed by old     ──── renew all ────► signed by new
//! ```
//!
//! A peer whose `authority.pem` holds both CAs trusts both, so no step needs a restart.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use forebay_net::client::tls::Credentials;
use forebay_net::tls::{ClientTls, REGION_PREFIX, TlsFiles, certificates_in};
use forebay_server::exit::{Exit, Failure};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};

use super::{AUTHORITY_DAYS, failed, generate, valid_for, write};

/// The whole subject of a CA that an earlier release made.
const NAME: &str = "forebay authority";
const OLD_KEY: &str = "authority.old.key";

/// The subject of a new CA. Verifiers look an issuer up by its subject, so two CAs must not share one.
fn subject(pair: &KeyPair) -> String {
    let digits: String =
        pair.public_key_raw().iter().rev().take(8).map(|byte| format!("{byte:02x}")).collect();
    format!("{NAME} {digits}")
}

fn params(subject: &str) -> CertificateParams {
    let mut params = CertificateParams::new(Vec::new()).expect("no names");
    params.distinguished_name.push(DnType::CommonName, subject);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    valid_for(&mut params, AUTHORITY_DAYS);
    params
}

fn files(directory: &Path) -> (PathBuf, PathBuf) {
    (directory.join("authority.pem"), directory.join("authority.key"))
}

/// The key that signs.
fn key(path: &Path) -> Result<KeyPair, Failure> {
    let text = std::fs::read_to_string(path).map_err(|error| {
        let message = format!(
            "{}: {error}; new certificates need the CA's key: restore it, or start over in an \
             empty directory",
            path.display()
        );
        Failure::new(Exit::Usage, message)
    })?;
    KeyPair::from_pem(&text).map_err(|error| failed(path, error))
}

/// The existing CA, or a new one.
pub(super) fn issuer(
    directory: &Path,
    made: &mut Vec<PathBuf>,
) -> Result<Issuer<'static, KeyPair>, Failure> {
    let (pem, key_path) = files(directory);
    if pem.exists() {
        let (own, pair) = signing(directory)?;
        let subject = Some(subject(&pair)).filter(|subject| contains(&own, subject.as_bytes()));
        return Ok(Issuer::new(params(subject.as_deref().unwrap_or(NAME)), pair));
    }
    let pair = generate(&pem)?;
    let params = params(&subject(&pair));
    let certificate = params.self_signed(&pair).map_err(|error| failed(&pem, error))?;
    write(&key_path, &pair.serialize_pem(), true)?;
    write(&pem, &certificate.pem(), false)?;
    made.push(pem);
    Ok(Issuer::new(params, pair))
}

fn read(pem: &Path) -> Result<String, Failure> {
    std::fs::read_to_string(pem).map_err(|error| failed(pem, error))
}

/// The certificate and the key of the CA that signs.
fn signing(directory: &Path) -> Result<(String, KeyPair), Failure> {
    let (pem, key_path) = files(directory);
    let (text, pair) = (read(&pem)?, key(&key_path)?);
    match certificates_in(&text).into_iter().find(|one| contains(one, pair.public_key_raw())) {
        Some(own) => Ok((own.to_owned(), pair)),
        None => Err(failed(&pem, "no certificate in this file matches authority.key")),
    }
}

/// Whether `forebay certs` has made all CAs in this file.
pub(super) fn is_own(pem: &Path) -> bool {
    read(pem)
        .is_ok_and(|text| certificates_in(&text).iter().all(|it| contains(it, NAME.as_bytes())))
}

/// Whether the file still holds the old CA as well.
pub(crate) fn is_one_of_two(pem: &Path) -> bool {
    std::fs::read_to_string(pem).is_ok_and(|text| certificates_in(&text).len() > 1)
}

/// Adds a new CA, which signs from now on. Both are trusted.
pub(crate) fn add(directory: &Path) -> Result<(), Failure> {
    let (pem, key_path) = files(directory);
    let (text, (old, old_pair)) = (read(&pem)?, signing(directory)?);
    // If the CA that signs is not the first, an earlier call was interrupted before it wrote the new key.
    if matches!(certificates_in(&text)[..], [first, _, ..] if first == old) {
        let message = format!(
            "{} already has a new CA beside the old one; nothing was changed. Renew all certificates (--renew) and \
             finish with --end-old-authority before you make another",
            pem.display()
        );
        return Err(Failure::new(Exit::Usage, message));
    }
    let pair = generate(&pem)?;
    let new = params(&subject(&pair)).self_signed(&pair).map_err(|error| failed(&pem, error))?;
    write(&directory.join(OLD_KEY), &old_pair.serialize_pem(), true)?;
    // Write the key last: until then the old CA signs, which every peer trusts.
    write(&pem, &format!("{}\n{}\n", new.pem().trim(), text.trim()), false)?;
    write(&key_path, &pair.serialize_pem(), true)
}

/// Whether a certificate's DER has these bytes, as it has its key and its subject.
fn contains(certificate: &str, wanted: &[u8]) -> bool {
    let body: String = certificate.lines().filter(|line| !line.starts_with('-')).collect();
    BASE64_STANDARD
        .decode(body)
        .unwrap_or_default()
        .windows(wanted.len())
        .any(|part| part == wanted)
}

/// Removes the old CA. Fails while any certificate in the directory is not signed by the new one, or if
/// `check` does, which gets a file with only the new CA.
pub(crate) fn end_old(
    directory: &Path,
    check: impl FnOnce(&Path) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let ((pem, _), (new, _)) = (files(directory), signing(directory)?);
    let alone = directory.join("authority.alone");
    write(&alone, &format!("{new}\n"), false)?;
    let refused = holders(directory)?.into_iter().filter_map(|name| {
        let files =
            TlsFiles { authority: alone.clone(), ..TlsFiles::in_directory(directory, &name) };
        let checked = match name.starts_with(REGION_PREFIX) {
            true => Credentials::check_region(&files),
            false => ClientTls::read(&files).map(drop),
        };
        Some((name, checked.err()?))
    });
    let (names, errors): (Vec<_>, Vec<_>) = refused.unzip();
    if let Some(error) = errors.first() {
        let _ = std::fs::remove_file(&alone);
        let message = format!(
            "{error}; run `forebay certs {} {} --renew`, or remove those that are no longer in use",
            directory.display(),
            names.join(" ")
        );
        return Err(Failure::new(Exit::Usage, message));
    }
    check(&alone).inspect_err(|_| _ = std::fs::remove_file(&alone))?;
    std::fs::rename(&alone, &pem).map_err(|error| failed(&pem, error))?;
    // There is none unless a CA was replaced.
    let _ = std::fs::remove_file(directory.join(OLD_KEY));
    Ok(())
}

/// The names of the certificates in the directory.
pub(super) fn holders(directory: &Path) -> Result<Vec<String>, Failure> {
    let entries = std::fs::read_dir(directory).map_err(|error| failed(directory, error))?;
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<String> =
        names.filter_map(|name| Some(name.strip_suffix(".pem")?.to_owned())).collect();
    names.retain(|name| name != "authority");
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use forebay_net::tls::NodeTls;

    use super::super::{Holder, make, make_for};
    use super::*;

    fn reads(directory: &Path, authority: &Path, name: &str) -> bool {
        let files =
            TlsFiles { authority: authority.to_owned(), ..TlsFiles::in_directory(directory, name) };
        ClientTls::read(&files).is_ok()
    }

    #[test]
    fn a_second_new_ca_is_refused_and_the_key_in_use_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str| std::fs::read(dir.path().join(name)).unwrap();
        make(dir.path(), &["a".to_owned()], 30, false).unwrap();
        let in_use = read("authority.key");
        add(dir.path()).unwrap();
        assert_eq!(read(OLD_KEY), in_use);
        let before = ["authority.pem", "authority.key", OLD_KEY].map(read);
        assert!(add(dir.path()).unwrap_err().message.contains("--end-old-authority"));
        assert_eq!(["authority.pem", "authority.key", OLD_KEY].map(read), before);
        // As if the first call had been interrupted.
        std::fs::write(dir.path().join("authority.key"), in_use).unwrap();
        add(dir.path()).unwrap();
        assert!(reads(dir.path(), &dir.path().join("authority.pem"), "a"));
    }

    #[test]
    fn a_ca_of_an_earlier_release_still_signs() {
        let dir = tempfile::tempdir().unwrap();
        let ((pem, key_path), pair) = (files(dir.path()), KeyPair::generate().unwrap());
        std::fs::write(&pem, params(NAME).self_signed(&pair).unwrap().pem()).unwrap();
        std::fs::write(key_path, pair.serialize_pem()).unwrap();
        make(dir.path(), &["a".to_owned()], 30, false).unwrap();
        assert!(reads(dir.path(), &pem, "a"));
    }

    #[test]
    fn another_authority_takes_over_while_both_are_believed() {
        let dir = tempfile::tempdir().unwrap();
        let (pem, old) = (dir.path().join("authority.pem"), dir.path().join("old"));
        make(dir.path(), &["a".to_owned(), "b".to_owned()], 30, false).unwrap();
        std::fs::copy(&pem, &old).unwrap();
        end_old(dir.path(), |_| Ok(())).expect("there is nothing to end");
        assert_eq!(std::fs::read(&pem).unwrap(), std::fs::read(&old).unwrap());

        add(dir.path()).unwrap();
        assert!(is_one_of_two(&pem) && reads(dir.path(), &pem, "a"), "what was signed is believed");
        make(dir.path(), &["a".to_owned()], 30, true).unwrap();
        for name in ["a", "b"] {
            NodeTls::read(&TlsFiles::in_directory(dir.path(), name)).expect("both are believed");
        }
        assert!(!reads(dir.path(), &old, "a") && reads(dir.path(), &old, "b"));

        let refused = end_old(dir.path(), |_| Ok(())).unwrap_err();
        assert!(refused.message.contains("b.pem"), "{}", refused.message);
        assert!(is_one_of_two(&pem));
        let rest = ["client", "operator"].map(|name| super::super::holder(name).unwrap());
        let b: Holder = super::super::holder("b").unwrap();
        make_for(dir.path(), &[&rest[..], &[b]].concat(), 30, true).unwrap();
        end_old(dir.path(), |_| Ok(())).unwrap();
        assert!(!is_one_of_two(&pem));
        for name in ["a", "b", "client", "operator"] {
            assert!(reads(dir.path(), &pem, name), "{name}");
        }
    }
}
