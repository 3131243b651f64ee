//! TLS 1.3 with certificates on both sides. An application needs [`ClientTls`] and [`TlsFiles`]; nodes stand on
//! the rest.
//!
//! One authority, private to the cluster, vouches for everybody; a name says what a certificate is for
//! (module `role`): `node.NAME` for a node, `client.NAME` for a client, `operator.NAME` for an operator. A node's NAME stands in the
//! cluster's topology beside its id, and a link is refused (`wrong_certificate`) if the name in the
//! certificate and the id in the greeting do not belong together. Host names and addresses in
//! certificates are not looked at: nodes move, and the authority vouches for nobody else.
//!
//! TLS 1.3 only, both sides with certificates, no resumption: each connection's certificate is
//! checked, and connections live long. A certificate that expires ends no connection that is open.
//!
//! | file | idea |
//! |---|---|
//! | `role` | what the names in certificates mean, and who is believed |
//! | `files` | from PEM files to rustls's configurations |
//! | `records` | one connection: records in and out, and the handshake before them |
//! | `stream` | a client's side over blocking sockets |
//! | `validity` | when a certificate ends, and for which hosts it is valid |
//! | `refusal` | every refusal has a name |

mod error;
mod files;
mod records;
mod refusal;
mod role;
mod stream;
mod validity;

pub use error::TlsError;
pub use files::{ClientTls, Credentials, TlsFiles, describe, full_name, hosts, https_server};
pub use records::{RecordError, Records, ShakeError, begins_tls, shake};
pub use refusal::TlsRefusal;
pub use role::{NEEDS_GRANT, REGION_PREFIX, Role};
pub use stream::TlsStream;
pub use validity::{certificates_in, ends_at, is_older, validities};
