//! The condition keys, and their values in a request.

use std::borrow::Cow;

use crate::is_other_service;

/// A condition key that Forebay evaluates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Key {
    /// The values of a partition key's attribute, by its position. The first is `dynamodb:LeadingKeys`.
    PartitionKey(usize),
    /// `dynamodb:Attributes`
    Attributes,
    /// `dynamodb:Select`
    Select,
    /// `dynamodb:ReturnValues`
    ReturnValues,
    /// `dynamodb:ReturnConsumedCapacity`
    ReturnConsumedCapacity,
    /// `dynamodb:EnclosingOperation`
    EnclosingOperation,
    /// `dynamodb:FullTableScan`
    FullTableScan,
    /// `aws:PrincipalArn`
    PrincipalArn,
    /// `aws:PrincipalType`
    PrincipalType,
    /// `aws:PrincipalTag/NAME`, with the name in lower case.
    PrincipalTag(String),
    /// `aws:username`
    UserName,
    /// `aws:userid`
    UserId,
    /// `aws:FederatedProvider`
    FederatedProvider,
    /// `aws:RequestTag/NAME`, with the name in lower case.
    RequestTag(String),
    /// `aws:ResourceTag/NAME`, with the name in lower case.
    ResourceTag(String),
    /// `aws:TagKeys`
    TagKeys,
    /// `aws:SourceIp`
    SourceIp,
    /// `aws:SecureTransport`
    SecureTransport,
    /// `aws:CurrentTime`
    CurrentTime,
    /// `aws:EpochTime`
    EpochTime,
    /// `aws:TokenIssueTime`
    TokenIssueTime,
    /// `sts:ExternalId`
    ExternalId,
    /// `sts:RoleSessionName`
    RoleSessionName,
    /// `ISSUER:sub`, with the issuer in lower case.
    Subject(String),
    /// `ISSUER:aud`, with the issuer in lower case.
    Audience(String),
}

impl Key {
    /// Parses a key's name, in which case does not matter.
    ///
    /// # Errors
    /// Why Forebay does not evaluate the key.
    pub fn parse(name: &str) -> Result<Key, String> {
        let lower = name.to_lowercase();
        let tag = |prefix| lower.strip_prefix(prefix).filter(|it: &&str| !it.is_empty());
        Ok(match lower.as_str() {
            "dynamodb:leadingkeys" | "dynamodb:firstpartitionkeyvalues" => Key::PartitionKey(0),
            "dynamodb:secondpartitionkeyvalues" => Key::PartitionKey(1),
            "dynamodb:thirdpartitionkeyvalues" => Key::PartitionKey(2),
            "dynamodb:fourthpartitionkeyvalues" => Key::PartitionKey(3),
            "dynamodb:attributes" => Key::Attributes,
            "dynamodb:select" => Key::Select,
            "dynamodb:returnvalues" => Key::ReturnValues,
            "dynamodb:returnconsumedcapacity" => Key::ReturnConsumedCapacity,
            "dynamodb:enclosingoperation" => Key::EnclosingOperation,
            "dynamodb:fulltablescan" => Key::FullTableScan,
            "aws:principalarn" => Key::PrincipalArn,
            "aws:principaltype" => Key::PrincipalType,
            "aws:username" => Key::UserName,
            "aws:userid" => Key::UserId,
            "aws:federatedprovider" => Key::FederatedProvider,
            "aws:tagkeys" => Key::TagKeys,
            "aws:sourceip" => Key::SourceIp,
            "aws:securetransport" => Key::SecureTransport,
            "aws:currenttime" => Key::CurrentTime,
            "aws:epochtime" => Key::EpochTime,
            "aws:tokenissuetime" => Key::TokenIssueTime,
            "sts:externalid" => Key::ExternalId,
            "sts:rolesessionname" => Key::RoleSessionName,
            "aws:requestedregion" => {
                return Err(format!(
                    "{name} restricts nothing, because the caller chooses the region"
                ));
            }
            _ if let Some(tag) = tag("aws:principaltag/") => Key::PrincipalTag(tag.to_owned()),
            _ if let Some(tag) = tag("aws:requesttag/") => Key::RequestTag(tag.to_owned()),
            _ if let Some(tag) = tag("aws:resourcetag/") => Key::ResourceTag(tag.to_owned()),
            _ => {
                // An issuer's host need not have a dot, but the prefixes of AWS's own keys are no issuers.
                let is_issuer = |it: &str| {
                    let host = it.split(['/', ':']).next().unwrap_or_default();
                    !["", "arn", "aws", "dynamodb", "http", "https", "saml", "sts"].contains(&host)
                        && !is_other_service(host)
                };
                let parts = lower.rsplit_once(':').map(|it| (it.0.trim_end_matches('/'), it.1));
                match parts.filter(|(issuer, _)| is_issuer(issuer)) {
                    // Amazon's and Facebook's logins have their own names for the two claims.
                    Some((issuer, "sub" | "user_id" | "id")) => Key::Subject(issuer.to_owned()),
                    Some((issuer, "aud" | "app_id")) => Key::Audience(issuer.to_owned()),
                    _ => return Err(unknown(name)),
                }
            }
        })
    }

    /// Whether a variable can stand for the key, because every request has at most one definite value for it.
    pub(crate) fn is_single(&self) -> bool {
        !matches!(
            self,
            Key::PartitionKey(_) | Key::Attributes | Key::ReturnValues | Key::Select | Key::TagKeys
        )
    }
}

/// The error for an unknown key. It suggests the full name of a key that only lacks its service's prefix.
fn unknown(name: &str) -> String {
    let full = ["dynamodb", "aws", "sts"]
        .into_iter()
        .map(|service| format!("{service}:{name}"))
        .find(|full| !name.contains(':') && Key::parse(full).is_ok());
    let hint = full.map(|full| format!("; write {full}")).unwrap_or_default();
    format!("Forebay does not evaluate the condition key {name}{hint}")
}

/// A key's values in one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Values<'a> {
    /// The request does not have the key.
    Absent,
    /// One value.
    One(Cow<'a, str>),
    /// A set of values. An empty one counts as absent.
    Many(&'a [&'a str]),
    /// The request reaches values that it does not name, as a Scan does. A condition counts against the request.
    Unbounded,
    /// The values are not known yet. A condition counts in favour of the request, so the decision only shows whether
    /// any such request can be allowed.
    Pending,
}

impl<'a> From<Option<&'a str>> for Values<'a> {
    fn from(value: Option<&'a str>) -> Values<'a> {
        value.map_or(Values::Absent, |it| Values::One(it.into()))
    }
}

/// The values of the condition keys in one request.
pub trait Facts {
    /// The values of one key.
    fn get(&self, key: &Key) -> Values<'_>;

    /// Accounts for steps of matching, each of about one comparison. After false, the evaluation ends early, and its
    /// result must not be used.
    fn spend(&self, _steps: usize) -> bool {
        true
    }
}

/// A request without any key.
impl Facts for () {
    fn get(&self, _: &Key) -> Values<'_> {
        Values::Absent
    }
}
