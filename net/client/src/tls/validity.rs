//! Extracts a certificate's expiry time and host names, which verifiers check but do not report.
//!
//! ```text
//!   Certificate ::= SEQ { tbsCertificate SEQ { [0] version?, serial, algorithm, issuer,
//!                                              validity SEQ { notBefore, notAfter }, … }, … }   RFC 5280, 4.1
//! ```

use std::net::IpAddr;

use forebay_core::calendar::days_from_civil;

const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;
/// 2.5.29.17.
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 0x11];
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

/// The end of a certificate's time, in seconds since 1970; None if it cannot be read.
#[must_use]
pub(super) fn ends_at(certificate: &[u8]) -> Option<u64> {
    let (SEQUENCE, certificate, _) = element(certificate)? else { return None };
    let (SEQUENCE, mut rest, _) = element(certificate)? else { return None };
    if rest.first() == Some(&VERSION) {
        rest = element(rest)?.2;
    }
    for _before in ["serial", "algorithm", "issuer"] {
        rest = element(rest)?.2;
    }
    let (SEQUENCE, validity, _) = element(rest)? else { return None };
    let (_, _, not_after) = element(validity)?;
    let (kind, time, _) = element(not_after)?;
    seconds(kind, time)
}

/// The DNS names and IP addresses in subjectAltName (RFC 5280, 4.2.1.6); None if there is none.
pub(super) fn alternative_names(certificate: &[u8]) -> Option<Vec<String>> {
    let signed = element(element(certificate)?.1)?.1;
    let (_, extensions) = elements(signed).find(|(tag, _)| *tag == EXTENSIONS)?;
    let (_, extension) = elements(element(extensions)?.1)
        .find(|(_, extension)| element(extension).is_some_and(|id| id.1 == SUBJECT_ALT_NAME))?;
    let (_, value) = elements(extension).last()?;
    let names = elements(element(value)?.1).filter_map(|(tag, bytes)| match (tag, bytes.len()) {
        (DNS_NAME, _) => String::from_utf8(bytes.to_vec()).ok(),
        (IP_ADDRESS, 4) => Some(IpAddr::from(<[u8; 4]>::try_from(bytes).ok()?).to_string()),
        (IP_ADDRESS, _) => Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string()),
        _ => None,
    });
    Some(names.collect())
}

/// Tag and content of each element.
fn elements(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (tag, content, rest) = element(bytes)?;
        bytes = rest;
        Some((tag, content))
    })
}

/// The first element of DER: its tag, its content, and what follows it.
fn element(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (&tag, rest) = bytes.split_first()?;
    let (&first, rest) = rest.split_first()?;
    let (length, rest) = match first {
        0..=0x7f => (usize::from(first), rest),
        0x81..=0x84 => {
            let (length, rest) = rest.split_at_checked(usize::from(first - 0x80))?;
            (length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte)), rest)
        }
        _ => return None,
    };
    let (content, rest) = rest.split_at_checked(length)?;
    Some((tag, content, rest))
}

/// `YYMMDDHHMMSSZ`, or the same with a whole year.
fn seconds(kind: u8, time: &[u8]) -> Option<u64> {
    let text = str::from_utf8(time).ok()?.strip_suffix('Z')?;
    let (year_digits, century) = match kind {
        UTC_TIME => (2, 1900),
        GENERALIZED_TIME => (4, 0),
        _ => return None,
    };
    let number = |from: usize, digits: usize| text.get(from..from + digits)?.parse::<u64>().ok();
    let mut year = century + number(0, year_digits)?;
    // RFC 5280, 4.1.2.5.1.
    if kind == UTC_TIME && year < 1950 {
        year += 100;
    }
    let part = |index: usize| number(year_digits + 2 * index, 2);
    let days = days_from_civil(year, part(0)?, part(1)?)?;
    Some(days * 86_400 + part(2)? * 3600 + part(3)? * 60 + part(4)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_of_time_are_read() {
        assert_eq!(seconds(UTC_TIME, b"700102000001Z"), Some(86_401));
        assert_eq!(seconds(GENERALIZED_TIME, b"20000229120000Z"), Some(951_825_600));
        assert_eq!(seconds(UTC_TIME, b"491231235959Z"), Some(2_524_607_999));
        for bad in [&b"7001020000"[..], b"701302000001Z", b"", b"xxxxxxxxxxxxZ"] {
            assert_eq!(seconds(UTC_TIME, bad), None);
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
