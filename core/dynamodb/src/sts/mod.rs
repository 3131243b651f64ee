//! The calls of AWS's Security Token Service that share the API's endpoint: GetCallerIdentity, AssumeRole and
//! AssumeRoleWithWebIdentity. They need only the access list, so a router responds to them at once.
//!
//! | module | job |
//! |---|---|
//! | `wire` | form parameters in, XML out |
//! | `assume` | the parameters of a session, and the role's trust policy |
//! | `web_identity` | an issuer's keys and tokens |

mod assume;
mod web_identity;
mod wire;

use forebay_policy::ACCOUNT;

use crate::auth::{Authority, Caller, Denial, Directory, Origin};
use crate::http::{Request, Response};
use assume::Issuing;
pub use web_identity::IssuerKeys;
pub(crate) use wire::Fault;
use wire::{Form, element};

/// The longest body. A web identity token has at most 20,000 characters.
const BODY_BYTES_MAX: usize = 64 * 1024;

/// Whether the request has the form of STS's, or of another service with AWS's query protocol.
pub(crate) fn is_call(request: &Request) -> bool {
    request.target.is_empty()
        && request.body.split(|it| *it == b'&').any(|it| it.starts_with(b"Action="))
}

/// Responds to a call. `signer` is the result of verifying its signature, and `is_dev` accepts any role and token.
pub(crate) fn respond(
    request: &Request,
    directory: &Directory,
    signer: Result<Caller<'_>, Fault>,
    origin: Origin,
    is_dev: bool,
) -> Response {
    if request.body.len() > BODY_BYTES_MAX {
        return Fault::invalid("The request exceeds 64 KiB").response();
    }
    let mut form = Form::parse(&request.body);
    let action = form.take("Action").unwrap_or_default();
    let signer = signer.map(|it| it.authority(origin));
    let name = signer.as_ref().ok().map(|it| it.principal.name.clone());
    let issuing = Issuing { directory, origin, is_dev };
    let result = match action.as_str() {
        "GetCallerIdentity" => signer.map(|it| identity(&it)),
        "AssumeRole" => signer.and_then(|it| issuing.for_signer(form, &it)),
        "AssumeRoleWithWebIdentity" => issuing.for_web_identity(form),
        _ => Err(Fault::new(
            400,
            "InvalidAction",
            format!(
                "Forebay does not support the action {action:.64}. Besides DynamoDB, this endpoint serves STS's \
                 GetCallerIdentity, AssumeRole and AssumeRoleWithWebIdentity"
            ),
        )),
    };
    match result {
        Ok(members) => wire::success(&action, &members),
        Err(fault) if fault.is_denial() => {
            let unverified_id =
                request.key_id().filter(|id| name.is_none() && crate::auth::is_key_id(id));
            let reason = fault.code.to_owned();
            let denial = Denial { key: name, unverified_id, action, table: String::new(), reason };
            Response { denial: Some(Box::new(denial)), ..fault.response() }
        }
        Err(fault) => fault.response(),
    }
}

fn identity(Authority { principal, .. }: &Authority) -> String {
    [("Arn", &*principal.caller_arn), ("UserId", &principal.user_id), ("Account", ACCOUNT)]
        .map(|(name, text)| element(name, text))
        .concat()
}
