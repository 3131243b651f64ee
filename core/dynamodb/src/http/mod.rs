//! HTTP/1.1 (RFC 9112) as far as AWS SDKs and load balancers use it: keep-alive, pipelining, `Expect: 100-continue`,
//! chunked bodies, gzip, deflate and CORS. `httparse` reads the heads.

mod cors;
mod head;
mod invocation;
mod request;
mod response;
#[cfg(test)]
mod tests;

pub use cors::{Origin, cors_headers};
pub use head::Head;
pub(crate) use head::{HEADERS_MAX, split, split_at};
pub use request::{AWAIT_STREAM, BODY_BYTES_MAX, Decoder, Event, Method, Request};
pub use response::{CONTINUE, CommonHeaders, Framing, Response};
