//! STS's query protocol: a form in the request's body, and XML in the response's.

use std::collections::BTreeMap;

use percent_encoding::percent_decode;

use crate::error::{Error, Exception};
use crate::http::Response;

const NAMESPACE: &str = "https://sts.amazonaws.com/doc/2011-06-15/";

/// The parameters that have not been read yet.
pub(super) struct Form(BTreeMap<String, String>);

impl Form {
    pub(super) fn parse(body: &[u8]) -> Form {
        let decode = |text: &str| {
            percent_decode(text.replace('+', " ").as_bytes()).decode_utf8_lossy().into_owned()
        };
        let body = String::from_utf8_lossy(body);
        let pairs = body.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        // SDKs send an empty list as its name without a value.
        let lists = ["", "PolicyArns", "ProvidedContexts", "Tags", "TransitiveTagKeys"];
        let pairs = pairs.filter(|(name, value)| !value.is_empty() || !lists.contains(name));
        Form(pairs.map(|(name, value)| (decode(name), decode(value))).collect())
    }

    pub(super) fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    pub(super) fn require(&mut self, name: &str) -> Result<String, Fault> {
        self.take(name).ok_or_else(|| Fault::invalid(format!("The parameter {name} is required")))
    }

    /// One field of each member of a list.
    pub(super) fn list(&mut self, name: &str, field: &str) -> Vec<String> {
        (1..).map_while(|number| self.take(&format!("{name}.member.{number}.{field}"))).collect()
    }

    /// Fails on a parameter that was not read, because it may be meant to restrict the session.
    pub(super) fn finish(mut self) -> Result<(), Fault> {
        self.take("Version");
        match self.0.keys().next() {
            Some(name) => {
                Err(Fault::invalid(format!("Forebay does not support the parameter {name:.64}")))
            }
            None => Ok(()),
        }
    }
}

/// An error of STS.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    status: u16,
    pub(super) code: &'static str,
    message: String,
}

/// STS has its own names for the errors of a signature.
impl From<Error> for Fault {
    fn from(error: Error) -> Fault {
        let code = match error.exception {
            Exception::MissingAuthenticationToken => "MissingAuthenticationToken",
            Exception::IncompleteSignature => "IncompleteSignature",
            Exception::InvalidSignature => "SignatureDoesNotMatch",
            Exception::ExpiredToken => "ExpiredToken",
            _ => "InvalidClientTokenId",
        };
        Fault::new(403, code, error.message)
    }
}

impl Fault {
    pub(super) fn new(status: u16, code: &'static str, message: impl Into<String>) -> Fault {
        Fault { status, code, message: message.into() }
    }

    pub(super) fn invalid(message: impl Into<String>) -> Fault {
        Fault::new(400, "ValidationError", message)
    }

    /// Whether the audit log records the error.
    pub(super) fn is_denial(&self) -> bool {
        self.status == 403 || ["InvalidIdentityToken", "ExpiredTokenException"].contains(&self.code)
    }

    pub(super) fn response(&self) -> Response {
        let kind = if self.status < 500 { "Sender" } else { "Receiver" };
        let members = [("Type", kind), ("Code", self.code), ("Message", &self.message)];
        let members = members.map(|(name, text)| element(name, text)).concat();
        xml(
            self.status,
            format!(
                "<ErrorResponse xmlns=\"{NAMESPACE}\"><Error>{members}</Error></ErrorResponse>"
            ),
        )
    }
}

pub(super) fn element(name: &str, text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    format!("<{name}>{}</{name}>", text.replace(char::is_control, "?"))
}

pub(super) fn success(action: &str, members: &str) -> Response {
    let result = format!("<{action}Result>{members}</{action}Result>");
    xml(200, format!("<{action}Response xmlns=\"{NAMESPACE}\">{result}</{action}Response>"))
}

fn xml(status: u16, body: String) -> Response {
    Response { content_type: "text/xml", ..Response::json(status, body.into_bytes()) }
}
