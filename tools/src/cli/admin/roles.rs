//! `admin roles` and `admin issuers`: who gets temporary credentials.

use std::path::PathBuf;

use forebay_dynamodb::auth::{
    ACCOUNT, AccessCommand, Entry, Grants, Issuer, IssuerKeys, KeySource, PolicyKind, Secret,
};
use forebay_server::exit::{Exit, Failure};
use forebay_server::{console, issuer_keys};
use rand::Rng as _;
use serde_json::json;

use super::policies::{change, columns, connect, find, name, read_list, tag};
use crate::cli::connection::Connection;
use crate::common::{read_policy, read_text};

const EXAMPLES: &str = "Examples:
  forebay admin issuers put https://id.example.com --keys-url https://id.example.com/keys
  forebay admin roles put shop --trust trust.json --policy tenant
  forebay admin roles list

Applications get a role's sessions from STS, on the DynamoDB API's endpoint; see docs/operate/temporary-credentials.md.";

/// Create, list and delete the roles whose sessions are temporary credentials
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Create a role or change it, and print its ARN
    Put {
        /// A name for the role
        #[arg(value_parser = name)]
        name: String,
        /// The trust policy, which says who may assume the role; a new role needs one
        #[arg(long, value_name = "FILE")]
        trust: Option<PathBuf>,
        /// Attach this policy; may be repeated
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        policy: Vec<String>,
        /// Set a value of aws:PrincipalTag; may be repeated
        #[arg(long, value_name = "KEY=VALUE", value_parser = tag)]
        tag: Vec<(String, String)>,
        /// Remove a tag; may be repeated
        #[arg(long, value_name = "KEY")]
        untag: Vec<String>,
        /// The longest session that a caller may ask for [default: as before, 1 for a new role]
        #[arg(long, value_name = "HOURS", value_parser = clap::value_parser!(u64).range(1..=12))]
        session_hours: Option<u64>,
    },
    /// List the roles with their policies and tags
    List {
        /// Print JSON, with the trust policies
        #[arg(long)]
        json: bool,
    },
    /// Delete a role; its sessions end within a second
    Delete {
        /// The role's name
        name: String,
    },
    /// End all sessions of all roles, by replacing the key that seals them
    EndSessions,
}

/// Add, list and delete the OIDC issuers whose tokens can be exchanged for sessions
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct IssuerArgs {
    #[command(subcommand)]
    command: IssuerCommand,
}

#[derive(Debug, clap::Subcommand)]
enum IssuerCommand {
    /// Add an issuer or replace its keys, and print its ARN
    #[command(group = clap::ArgGroup::new("source").required(true))]
    Put {
        /// The issuer's URL, as in the claim `iss` of its tokens
        url: String,
        /// Read its public keys from this JWK set, once
        #[arg(long, value_name = "FILE", group = "source")]
        keys: Option<PathBuf>,
        /// Fetch its public keys from this HTTPS URL, now and then every minute from a node
        #[arg(long, value_name = "URL", group = "source")]
        keys_url: Option<String>,
        /// Trust these CA certificates for that URL, instead of the system's
        #[arg(long, value_name = "PEM_FILE", requires = "keys_url")]
        keys_ca: Option<PathBuf>,
    },
    /// List the issuers
    List {
        /// Print JSON, with the public keys
        #[arg(long)]
        json: bool,
    },
    /// Delete an issuer; its users' sessions end within a second
    Delete {
        /// The issuer's URL
        url: String,
    },
}

/// The command that gives a cluster with roles its first key for sessions.
pub(crate) fn offer_session_key() -> AccessCommand {
    let mut random = rand::rng();
    AccessCommand::OfferSessionKey(Secret::generate(|| random.random()))
}

fn role_arn(name: &str) -> String {
    format!("arn:aws:iam::{ACCOUNT}:role/{name}")
}

fn issuer_arn(url: &str) -> String {
    format!("arn:aws:iam::{ACCOUNT}:oidc-provider/{}", Issuer::name_of(url))
}

pub(super) fn run(args: &Args, connection: &Connection) -> Result<(), Failure> {
    let cluster = connect(connection)?;
    match &args.command {
        Command::Put { name, trust, policy, tag, untag, session_hours } => {
            let trust = trust
                .as_ref()
                .map(|it| read_policy(it, PolicyKind::Trust))
                .transpose()?
                .map(|it| it.0);
            let list = read_list(&cluster)?;
            policy
                .iter()
                .try_for_each(|it| find(&list, &format!("policy/{it}"), "policies").map(drop))?;
            let (id, session_seconds_max) =
                (format!("FBRO{:016X}", rand::random::<u64>()), session_hours.map(|it| it * 3600));
            let add = Grants { policies: policy.clone(), tags: tag.iter().cloned().collect() };
            let put = AccessCommand::PutRole { id, name: name.clone(), trust, session_seconds_max };
            let grant = AccessCommand::Grant {
                to: format!("role/{name}"),
                add,
                detach: Vec::new(),
                untag: untag.clone(),
            };
            change(&cluster, [put, grant, offer_session_key()])?;
            console::print(&format!("{}\n", role_arn(name)));
        }
        Command::List { json } => {
            let list = read_list(&cluster)?;
            let roles = Vec::from_iter(list.entries("role/").filter_map(|entry| match entry {
                Entry::Role(role, grants) => Some((role, grants)),
                _ => None,
            }));
            let objects = roles.iter().map(|(role, Grants { policies, tags })| {
                json!({
                    "name": role.name, "id": role.id, "arn": role_arn(&role.name), "trust": role.trust.text,
                    "session_seconds_max": role.session_seconds_max, "policies": policies, "tags": tags,
                })
            });
            console::print_listing(*json, &Vec::from_iter(objects), || {
                let rows = roles.iter().map(|(role, grants)| {
                    [
                        role.name.clone(),
                        role.id.clone(),
                        format!("{} h", role.session_seconds_max / 3600),
                        grants.to_string(),
                    ]
                });
                columns(
                    ["name", "id", "session", "grants"],
                    rows.collect(),
                    "no roles; `forebay admin roles put` makes one",
                )
            });
        }
        Command::Delete { name } => {
            let entry = find(&read_list(&cluster)?, &format!("role/{name}"), "roles")?.name();
            change(&cluster, [AccessCommand::Delete(entry)])?;
            console::print(&format!("deleted the role {name}\n"));
        }
        Command::EndSessions => {
            change(
                &cluster,
                [AccessCommand::Delete(Entry::SESSION_KEYS.to_owned()), offer_session_key()],
            )?;
            console::print("ended all sessions\n");
        }
    }
    Ok(())
}

pub(super) fn run_issuers(args: &IssuerArgs, connection: &Connection) -> Result<(), Failure> {
    let (cluster, read) = (connect(connection)?, |file: &PathBuf| read_text(file));
    match &args.command {
        IssuerCommand::Put { url, keys, keys_url, keys_ca } => {
            let authority = keys_ca.as_ref().map(read).transpose()?;
            let source = keys_url.clone().map(|url| KeySource { url, authority });
            let keys = match &source {
                Some(source) => issuer_keys::fetch(source)?,
                None => keys.as_ref().map(read).transpose()?.unwrap_or_default(),
            };
            IssuerKeys::parse(&keys).map_err(|problem| Failure::new(Exit::Usage, problem))?;
            change(
                &cluster,
                [AccessCommand::PutIssuer(Issuer { id: 0, url: url.clone(), keys, source })],
            )?;
            console::print(&format!("{}\n", issuer_arn(url)));
        }
        IssuerCommand::List { json } => {
            let list = read_list(&cluster)?;
            let issuers = Vec::from_iter(list.entries("issuer/").filter_map(|entry| match entry {
                Entry::Issuer(issuer) => {
                    Some((issuer, issuer.source.as_ref().map(|it| it.url.as_str())))
                }
                _ => None,
            }));
            let objects = issuers.iter().map(|(it, source)| {
                json!({ "url": it.url, "arn": issuer_arn(&it.url), "keys_url": source, "keys": it.keys })
            });
            console::print_listing(*json, &Vec::from_iter(objects), || {
                let rows = issuers
                    .iter()
                    .map(|(it, source)| [it.url.clone(), source.unwrap_or("a file").to_owned()]);
                columns(
                    ["url", "keys from"],
                    rows.collect(),
                    "no issuers; `forebay admin issuers put` adds one",
                )
            });
        }
        IssuerCommand::Delete { url } => {
            let entry = find(
                &read_list(&cluster)?,
                &format!("issuer/{}", Issuer::name_of(url)),
                "issuers",
            )?
            .name();
            change(&cluster, [AccessCommand::Delete(entry)])?;
            console::print(&format!("deleted the issuer {url}\n"));
        }
    }
    Ok(())
}
