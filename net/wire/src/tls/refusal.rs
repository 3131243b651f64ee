//! A specific error for each way in which a TLS connection can be refused or broken.

use rustls::{AlertDescription, CertificateError, Error};

macro_rules! refusals {
    ($($(#[$doc:meta])* $name:ident = $text:literal $words:literal,)*) => {
        /// Why a TLS connection was refused or ended.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum TlsRefusal { $($(#[$doc])* $name,)* }

        impl TlsRefusal {
            /// Every reason, in the order of the counters.
            pub const ALL: &'static [TlsRefusal] = &[$(TlsRefusal::$name,)*];

            /// A short name for metrics.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(TlsRefusal::$name => $text,)* }
            }

            /// For people.
            #[must_use]
            pub fn words(self) -> &'static str {
                match self { $(TlsRefusal::$name => $words,)* }
            }
        }
    };
}

refusals! {
    /// Plain text arrived where TLS was expected. Give the other side certificates, or another port.
    NotTls = "not_tls" "plain text where TLS is spoken",
    /// The other side has no certificate. Give it one.
    NoCertificate = "no_certificate" "no certificate was shown",
    /// Another authority signed the certificate. Use one cluster's certificates throughout.
    UnknownAuthority = "unknown_authority" "the certificate is signed by another authority",
    /// The certificate's time is over. Make a new one; a running node reads it on SIGHUP.
    Expired = "expired" "the certificate has expired",
    /// The certificate's time has not begun. Look at both clocks.
    NotYetValid = "not_yet_valid" "the certificate is not valid yet",
    /// A client's certificate where a node's is wanted, or the reverse.
    WrongRole = "wrong_role" "the certificate is for another role",
    /// A peer's greeting names another node than its certificate, or one that no node of the cluster has.
    /// Give each node its own certificate.
    WrongNode = "wrong_node" "the certificate is another node's",
    /// Anything else that is wrong with a certificate. Make a new one.
    BadCertificate = "bad_certificate" "the certificate cannot be used",
    /// The other side refused this one's certificate, or gave up; the alert says why.
    RefusedByPeer = "refused_by_peer" "the other side refuses",
    /// No version or cipher in common: this program speaks TLS 1.3 only.
    Incompatible = "incompatible" "no version or cipher of TLS in common",
    /// Bytes that are no record, or do not decrypt. A fault on the way, or in the other program.
    BadRecord = "bad_record" "an invalid TLS record, or one that does not decrypt",
    /// The handshake took too long.
    HandshakeTimeout = "handshake_timeout" "the handshake was not finished in time",
    /// Too many handshakes were under way; the newest was turned away. It may try again.
    TooManyHandshakes = "too_many_handshakes" "too many handshakes at once",
    /// The connection ended during the handshake.
    BrokenOff = "broken_off" "the connection ended during the handshake",
    /// The shard took no more connections. The other side may try again.
    ShardFull = "shard_full" "the shard takes no more connections",
}

impl TlsRefusal {
    /// The name of what rustls says.
    pub(crate) fn of(error: &Error) -> TlsRefusal {
        match error {
            Error::NoCertificatesPresented => TlsRefusal::NoCertificate,
            Error::InvalidCertificate(error) => match error {
                CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                    TlsRefusal::Expired
                }
                CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                    TlsRefusal::NotYetValid
                }
                // A foreign authority of the same name is known by its signature only.
                CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                    TlsRefusal::UnknownAuthority
                }
                CertificateError::ApplicationVerificationFailure
                | CertificateError::InvalidPurpose
                | CertificateError::InvalidPurposeContext { .. } => TlsRefusal::WrongRole,
                _ => TlsRefusal::BadCertificate,
            },
            Error::AlertReceived(_) => TlsRefusal::RefusedByPeer,
            Error::PeerIncompatible(_) => TlsRefusal::Incompatible,
            _ => TlsRefusal::BadRecord,
        }
    }
}

/// What rustls says, in this program's words.
pub(crate) fn explain(error: &Error) -> String {
    let refusal = TlsRefusal::of(error).words();
    match error {
        Error::AlertReceived(alert) => {
            let why = match alert {
                AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                    "this side's certificate is signed by another authority"
                }
                AlertDescription::CertificateExpired => {
                    "this side's certificate has expired, or is not valid yet"
                }
                AlertDescription::AccessDenied | AlertDescription::UnsupportedCertificate => {
                    "this side's certificate is for another role"
                }
                AlertDescription::CertificateRequired => "this side has shown no certificate",
                AlertDescription::ProtocolVersion | AlertDescription::HandshakeFailure => {
                    "no version or cipher of TLS in common"
                }
                _ => return format!("{refusal}: {alert:?}"),
            };
            format!("{refusal}: {why}")
        }
        Error::InvalidCertificate(detail) => format!("{refusal}: {detail}"),
        _ => format!("{refusal}: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_distinct_and_in_the_order_of_the_counters() {
        for (index, refusal) in TlsRefusal::ALL.iter().enumerate() {
            assert_eq!(*refusal as usize, index);
            assert!(TlsRefusal::ALL[..index].iter().all(|other| other.name() != refusal.name()));
        }
    }
}
