//! Extracts a certificate's expiry time and host names, which verifiers check but do not report.
//!
//! ```text
//!   Certificate ::= SEQ { tbsCertificate SEQ { [0] version?, serial, algorithm, issuer,
//!                                              validity SEQ { notBefore, notAfter }, … }, … }   RFC 5280, 4.1
//! ```

use std::net::IpAddr;
use std::ops::Range;

use der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use der::{Decode as _, SliceReader, Tag, Tagged as _};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

const EXTENSIONS: u8 = 0xa3;
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;
/// 2.5.29.17.
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 0x11];

/// The end of a certificate's time, in seconds since 1970; None if it cannot be read.
#[must_use]
#[doc(hidden)]
pub fn ends_at(certificate: &[u8]) -> Option<u64> {
    time_at(certificate, 1)
}

fn time_at(certificate: &[u8], index: usize) -> Option<u64> {
    let validity = signed_fields(certificate)?.filter(|it| it.tag() == Tag::Sequence).nth(2)?;
    seconds(members(validity).nth(index)?)
}

/// When each certificate of a PEM text is valid, in seconds since 1970.
#[doc(hidden)]
#[must_use]
pub fn validities(pem: &str) -> Vec<Range<u64>> {
    let pem = super::files::normalized(pem);
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten();
    certificates.filter_map(|it| Some(time_at(&it, 0)?..time_at(&it, 1)?)).collect()
}

/// Whether a PEM text was issued before the installed one. A CA file is also older if it brings back a retired CA.
#[doc(hidden)]
#[must_use]
pub fn is_older(pem: &str, installed: &str, is_authority: bool) -> bool {
    let issued_at = |pem: &str| validities(pem).iter().map(|it| it.start).max();
    let is_retired = |it: &&str| !installed.contains(it) && issued_at(it) < issued_at(installed);
    issued_at(pem) < issued_at(installed)
        || is_authority && certificates_in(pem).iter().any(is_retired)
}

/// The certificates of a PEM text, without anything between them.
#[doc(hidden)]
#[must_use]
pub fn certificates_in(pem: &str) -> Vec<&str> {
    const END: &str = "-----END CERTIFICATE-----";
    let parts = pem.split_inclusive(END).filter(|it| it.ends_with(END));
    parts.filter_map(|it| Some(&it[it.rfind("-----BEGIN CERTIFICATE-----")?..])).collect()
}

/// The DNS names and IP addresses in subjectAltName (RFC 5280, 4.2.1.6); None if there is none.
pub(super) fn alternative_names(certificate: &[u8]) -> Option<Vec<String>> {
    let extensions = signed_fields(certificate)?.find(|it| it.tag().octet() == EXTENSIONS)?;
    let extension = members(members(extensions).next()?)
        .find(|it| members(*it).next().is_some_and(|id| id.value() == SUBJECT_ALT_NAME))?;
    let names = members(members(extension).last()?).next()?;
    let name = |it: AnyRef<'_>| match (it.tag().octet(), it.value().len()) {
        (DNS_NAME, _) => String::from_utf8(it.value().to_vec()).ok(),
        (IP_ADDRESS, 4) => Some(IpAddr::from(<[u8; 4]>::try_from(it.value()).ok()?).to_string()),
        (IP_ADDRESS, _) => Some(IpAddr::from(<[u8; 16]>::try_from(it.value()).ok()?).to_string()),
        _ => None,
    };
    Some(members(names).filter_map(name).collect())
}

fn signed_fields(certificate: &[u8]) -> Option<impl Iterator<Item = AnyRef<'_>>> {
    Some(members(members(AnyRef::from_der(certificate).ok()?).next()?))
}

/// The elements in a value, up to the first malformed one.
fn members(value: AnyRef<'_>) -> impl Iterator<Item = AnyRef<'_>> {
    let mut reader = SliceReader::new(value.value()).ok();
    std::iter::from_fn(move || AnyRef::decode(reader.as_mut()?).ok())
}

fn seconds(time: AnyRef<'_>) -> Option<u64> {
    let since_1970 = match time.tag() {
        Tag::UtcTime => time.decode_as::<UtcTime>().ok()?.to_unix_duration(),
        _ => time.decode_as::<GeneralizedTime>().ok()?.to_unix_duration(),
    };
    Some(since_1970.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_of_time_are_read() {
        let seconds = |tag, text: &[u8]| seconds(AnyRef::new(tag, text).unwrap());
        assert_eq!(seconds(Tag::UtcTime, b"700102000001Z"), Some(86_401));
        assert_eq!(seconds(Tag::GeneralizedTime, b"20000229120000Z"), Some(951_825_600));
        assert_eq!(seconds(Tag::UtcTime, b"491231235959Z"), Some(2_524_607_999));
        for bad in [&b"7001020000"[..], b"701302000001Z", b"", b"xxxxxxxxxxxxZ"] {
            assert_eq!(seconds(Tag::UtcTime, bad), None);
        }
    }

    #[test]
    fn other_bytes_have_no_end_and_do_no_harm() {
        for bytes in
            [&[][..], &[0x30], &[0x30, 0x84, 255, 255, 255, 255], &[0x30, 2, 0x30, 0], &[0; 64]]
        {
            assert_eq!(ends_at(bytes), None);
            assert_eq!(alternative_names(bytes), None);
        }
    }
}
