//! `SSESpecification`. Forebay encrypts nothing with KMS keys. A router accepts and describes the setting only while
//! all nodes' drives are encrypted. `dev` always does, so that production definitions work in tests.

use forebay_core::table::TableSettings;
use serde_json::{Value, json};

use super::Context;
use crate::error::{Error, Result};
use crate::json::Params;

const DEFAULT_KEY: &str = "alias/aws/dynamodb";
/// As in the API of KMS.
const KEY_ID_CHARS_MAX: usize = 2048;

/// What a request asks for.
#[derive(Clone, Debug)]
pub(super) struct Encryption {
    is_enabled: bool,
    kind: Option<&'static str>,
    key: Option<String>,
}

impl Encryption {
    pub(super) fn read(params: &mut Params<'_>, parameter: &str) -> Result<Option<Encryption>> {
        let Some(mut object) = params.object(parameter)? else { return Ok(None) };
        let is_enabled = object.get("Enabled")? == Some(true);
        let kind = object.choice("SSEType", &["AES256", "KMS"])?;
        let key = object.sized_text("KMSMasterKeyId", 0..=KEY_ID_CHARS_MAX)?;
        let key = key.filter(|it| !it.is_empty()).map(String::from);
        object.reject_unread().map(|()| Some(Encryption { is_enabled, kind, key }))
    }

    /// The ARN to describe; empty if encryption is disabled.
    pub(super) fn key_arn(&self, context: &Context) -> Result<String> {
        let key = match (self.is_enabled, self.kind, self.key.as_deref()) {
            (false, None, None) => return Ok(String::new()),
            (false, ..) => {
                return Err(Error::invalid_parameter(
                    "SSEType and KMSMasterKeyId need Enabled to be true",
                ));
            }
            _ if !context.options.accepts_encryption => {
                return Err(Error::unsupported(
                    "encryption (SSESpecification) until all nodes' drives are encrypted; see `forebay admin encryption`",
                ));
            }
            (_, Some("AES256"), _) => {
                return Err(Error::invalid_parameter("SSEType AES256 is not supported"));
            }
            (.., Some(arn)) if arn.starts_with("arn:") => return Ok(arn.to_owned()),
            (.., key) => key.unwrap_or(DEFAULT_KEY),
        };
        let region = context.region.as_deref().unwrap_or("us-east-1");
        let kind = if key.starts_with("alias/") { "" } else { "key/" };
        Ok(format!("arn:aws:kms:{region:.64}:000000000000:{kind}{key}"))
    }
}

/// Adds the `SSEDescription` to a table's description.
pub(super) fn describe(settings: &TableSettings, description: &mut Value, context: &Context) {
    let arn = settings.extended.as_ref().map_or("", |it| &it.kms_key);
    if context.options.accepts_encryption && !arn.is_empty() {
        description["SSEDescription"] =
            json!({ "Status": "ENABLED", "SSEType": "KMS", "KMSMasterKeyArn": arn });
    }
}
