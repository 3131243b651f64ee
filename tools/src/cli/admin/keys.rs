//! `admin keys`: the access keys of the DynamoDB API.

use std::fs::{File, Permissions};
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use forebay_core::calendar;
use forebay_dynamodb::auth::{
    AccessAnswer, AccessCommand, AccessKey, Entry, Grants, KeyInfo, RetryIds, Rights,
    check_key_name, check_pattern,
};
use forebay_net::admin::{AdminAnswer, AdminCommand, KeyCommand};
use forebay_net::client::availability::unix_seconds;
use forebay_server::admin_client::{Cluster, resolve, unexpected};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use rand::Rng as _;

use super::{enforcement, policies};
use crate::cli::connection::Connection;

const EXAMPLES: &str = "Examples:
  forebay admin keys create shop --read 'shop-*' --write 'shop-*' --node 10.0.0.1:4700
  forebay admin keys create deploy --read '*' --write '*' --admin '*' > deploy.env
  . deploy.env; forebay admin keys create deploy --import --read '*' --node 10.1.0.1:4700
  forebay admin keys create acme --policy tenant --tag tenant=acme
  forebay admin keys list
  forebay admin keys set shop --retry-ids off
  forebay admin keys revoke shop

In a pattern, * stands for any characters; quote it. No right includes another. `create` is the only command that
shows the secret. If its output goes to a file, only that file's owner can read it afterwards.";

/// MemDS servers and routers each poll four times a second.
pub(super) const PROPAGATION: Duration = Duration::from_secs(1);

/// Create, list, change and revoke the access keys of the DynamoDB API
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Create a key, and print its id and secret as shell commands
    #[command(after_help = EXAMPLES)]
    #[command(group = clap::ArgGroup::new("rights").required(true).multiple(true))]
    Create {
        /// A name for the key, such as that of the application
        #[arg(value_parser = key_name)]
        name: String,
        /// Tables whose items it may get, query and scan; may be repeated
        #[arg(long, value_name = "PATTERN", group = "rights", value_delimiter = ',', value_parser = pattern)]
        read: Vec<String>,
        /// Tables whose items it may put, update and delete; may be repeated
        #[arg(long, value_name = "PATTERN", group = "rights", value_delimiter = ',', value_parser = pattern)]
        write: Vec<String>,
        /// Tables that it may create, change, tag and delete; may be repeated
        #[arg(long, value_name = "PATTERN", group = "rights", value_delimiter = ',', value_parser = pattern)]
        admin: Vec<String>,
        /// A policy of `forebay admin policies` that it has; may be repeated
        #[arg(long, value_name = "NAME", group = "rights", value_delimiter = ',')]
        policy: Vec<String>,
        /// A value of aws:PrincipalTag in its policies; may be repeated
        #[arg(long, value_name = "KEY=VALUE", value_parser = policies::tag)]
        tag: Vec<(String, String)>,
        /// Store the key in $AWS_ACCESS_KEY_ID and $AWS_SECRET_ACCESS_KEY instead of a new one, so that one key works in
        /// several regions
        #[arg(long, conflicts_with = "json")]
        import: bool,
        /// Whether an SDK's retry is recognised by its id; see `forebay admin keys set --help`
        #[arg(long, value_name = "auto|on|off", value_parser = retry_ids, default_value = "auto")]
        retry_ids: RetryIds,
        /// Print JSON, in the format of the AWS SDKs' credential_process
        #[arg(long)]
        json: bool,
    },
    /// List the keys with their last use, rights and policies, without secrets
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Change a key's setting or tags; routers follow within a second
    #[command(group = clap::ArgGroup::new("changes").required(true).multiple(true))]
    Set {
        /// The key's name or id
        key: String,
        /// Whether an SDK's retry is recognised by its id: `auto` does so for Python, Go and Ruby, `on` is for other
        /// programs that are never forked or restored from a snapshot, and `off` executes every retry; see docs/guides/retries.md
        #[arg(long, value_name = "auto|on|off", value_parser = retry_ids, group = "changes")]
        retry_ids: Option<RetryIds>,
        /// Set a value of aws:PrincipalTag; may be repeated
        #[arg(long, value_name = "KEY=VALUE", value_parser = policies::tag, group = "changes")]
        tag: Vec<(String, String)>,
        /// Remove a tag; may be repeated
        #[arg(long, value_name = "KEY", group = "changes")]
        untag: Vec<String>,
    },
    /// Revoke a key permanently; fails unless every node confirms that within ten seconds
    Revoke {
        /// The key's name or id
        key: String,
    },
}

fn key_name(text: &str) -> Result<String, String> {
    check_key_name(text).map(|()| text.to_owned())
}

fn retry_ids(text: &str) -> Result<RetryIds, &'static str> {
    let all = [RetryIds::Auto, RetryIds::On, RetryIds::Off];
    all.into_iter().find(|it| it.name() == text).ok_or("expected auto, on or off")
}

pub(super) fn pattern(text: &str) -> Result<String, String> {
    check_pattern(text).map(|()| text.to_owned())
}

pub(super) fn run(args: &Args, connection: &Connection) -> Result<(), Failure> {
    let node = resolve(connection.any_node())?;
    let cluster = Cluster::of(node)?;
    match &args.command {
        Command::Create { name, read, write, admin, policy, tag, import, retry_ids, json } => {
            let rights = Rights { read: read.clone(), write: write.clone(), admin: admin.clone() };
            let now = unix_seconds();
            let mut random = rand::rng();
            let mut key = AccessKey::generate(name.clone(), rights, now, || random.random());
            key.info.retry_ids = *retry_ids;
            if *import {
                key.info.id = variable("AWS_ACCESS_KEY_ID")?;
                key.secret = variable("AWS_SECRET_ACCESS_KEY")?.as_str().into();
            }
            match (Grants { policies: policy.clone(), tags: tag.iter().cloned().collect() }) {
                grants if grants == Grants::default() => {
                    change(&cluster, KeyCommand::Create(Box::new(key.clone())))?
                }
                grants => {
                    let cluster = policies::connect(connection)?;
                    policies::change(&cluster, [AccessCommand::CreateKey(key.clone(), grants)])?;
                    policies::warn_of_key(&cluster, &key.info);
                }
            }
            if *import {
                console::note(&format!("imported the key {name} ({})", key.info.id));
            } else {
                if let Err(error) = hide_output() {
                    console::note(&format!("other users may be able to read the secret: {error}"));
                }
                console::print(&credentials(&key, *json));
                console::note(&format!("created the key {name}; its secret cannot be shown again"));
            }
        }
        Command::List { json } => {
            let access = policies::read_list(&policies::connect(connection)?)?;
            // A leader of release 0.5.0 does not know the command.
            let last_uses = match cluster.ask(&AdminCommand::Keys(KeyCommand::LastUses)) {
                Ok((_, AdminAnswer::LastUses(uses))) => uses,
                _ => {
                    console::note("the cluster has not reported the keys' last uses");
                    Default::default()
                }
            };
            let keys = Vec::from_iter(list(&cluster)?.into_iter().map(|info| {
                let grants = access.get(&format!("key/{}", info.id)).and_then(Entry::grants);
                let last_used_unix_seconds = last_uses.get(&info.id).copied();
                Listed { info, last_used_unix_seconds, grants: grants.cloned().unwrap_or_default() }
            }));
            console::print_listing(*json, &keys, || table(&keys));
        }
        Command::Set { key, retry_ids, tag, untag } => {
            let KeyInfo { id, name, .. } = find(&cluster, key)?;
            if !tag.is_empty() || !untag.is_empty() {
                let (to, add) = (
                    format!("key/{id}"),
                    Grants { tags: tag.iter().cloned().collect(), ..Grants::default() },
                );
                policies::change(
                    &cluster,
                    [AccessCommand::Grant { to, add, detach: Vec::new(), untag: untag.clone() }],
                )?;
                console::print(&format!("changed the tags of the key {name}\n"));
            }
            if let Some(retry_ids) = *retry_ids {
                change(&cluster, KeyCommand::SetRetryIds { id, retry_ids })?;
                console::print(&format!("the key {name} has retry ids {}\n", retry_ids.name()));
            }
        }
        Command::Revoke { key } => {
            let KeyInfo { id, name, .. } = find(&cluster, key)?;
            cluster.submit(&AdminCommand::Keys(KeyCommand::Revoke { id: id.clone() }))?;
            if let Some(problem) =
                super::encryption::state(&cluster).ok().and_then(|it| it.encryption.problem)
            {
                console::note(&format!("routers may still accept the key: {problem}"));
            }
            let revoked = format!("the key {name} ({id})");
            enforcement::confirm(&cluster, &revoked, Some(access_revision(&cluster)?))?;
            console::print(&format!("revoked {revoked}\n"));
        }
    }
    Ok(())
}

pub(super) fn find(cluster: &Cluster, key: &str) -> Result<KeyInfo, Failure> {
    list(cluster)?.into_iter().find(|it| it.id == key || it.name == key).ok_or_else(|| {
        let message = format!("no key has the name or id {key}; see `forebay admin keys list`");
        Failure::new(Exit::Usage, message)
    })
}

fn variable(name: &str) -> Result<String, Failure> {
    std::env::var(name).map_err(|_| Failure::new(Exit::Usage, format!("--import needs ${name}")))
}

/// Returns when the change is durable, and routers have had time to learn of it.
fn change(cluster: &Cluster, command: KeyCommand) -> Result<(), Failure> {
    cluster.submit(&AdminCommand::Keys(command))?;
    std::thread::sleep(PROPAGATION);
    Ok(())
}

fn access_revision(cluster: &Cluster) -> Result<u64, Failure> {
    match cluster.ask(&AdminCommand::Access(Box::new(AccessCommand::List(u64::MAX))))? {
        (_, AdminAnswer::Access(AccessAnswer::Page(page))) => Ok(page.revision),
        (leader, _) => Err(unexpected(leader)),
    }
}

/// Leaves a file that receives the standard output to its owner. A shell's `>` creates it readable by all.
fn hide_output() -> std::io::Result<()> {
    let output = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    let metadata = output.metadata()?;
    let mode = Permissions::from_mode(metadata.permissions().mode() & 0o700);
    if metadata.is_file() { output.set_permissions(mode) } else { Ok(()) }
}

fn list(cluster: &Cluster) -> Result<Vec<KeyInfo>, Failure> {
    match cluster.ask(&AdminCommand::Keys(KeyCommand::List))? {
        (_, AdminAnswer::KeyInfos(keys)) => Ok(keys),
        (leader, _) => Err(unexpected(leader)),
    }
}

fn credentials(key: &AccessKey, json: bool) -> String {
    let (id, secret) = (&key.info.id, key.secret.expose());
    match json {
        true => {
            let json =
                serde_json::json!({ "Version": 1, "AccessKeyId": id, "SecretAccessKey": secret });
            format!("{json:#}\n")
        }
        false => format!("export AWS_ACCESS_KEY_ID={id}\nexport AWS_SECRET_ACCESS_KEY={secret}\n"),
    }
}

/// A key as `list` shows it.
#[derive(serde::Serialize)]
struct Listed {
    #[serde(flatten)]
    info: KeyInfo,
    last_used_unix_seconds: Option<u64>,
    #[serde(flatten)]
    grants: Grants,
}

fn table(keys: &[Listed]) -> String {
    if keys.is_empty() {
        return "no access keys; `forebay admin keys create` makes one\n".to_owned();
    }
    let width = keys.iter().map(|key| key.info.name.len()).fold("name".len(), usize::max);
    let line = |name: &str, id: &str, created: &str, used: &str, rights: &str| {
        format!("{name:width$}  {id:20}  {created:20}  {used:20}  {rights}\n")
    };
    let row = |Listed { info, last_used_unix_seconds, grants }: &Listed| {
        let KeyInfo { id, name, created_unix_seconds, rights, retry_ids } = info;
        let parts =
            [rights.to_string(), grants.to_string()].into_iter().filter(|it| !it.is_empty());
        let rights = match (Vec::from_iter(parts).join("; "), retry_ids) {
            (rights, RetryIds::Auto) => rights,
            (rights, _) => format!("{rights} (retry ids {})", retry_ids.name()),
        };
        let used = last_used_unix_seconds.map_or("-".to_owned(), calendar::utc);
        line(name, id, &calendar::utc(*created_unix_seconds), &used, &rights)
    };
    line("name", "id", "created", "last used", "rights") + &keys.iter().map(row).collect::<String>()
}
