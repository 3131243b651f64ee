//! `admin policies`: IAM policies of access keys and roles, and what the other commands on the access list share.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use forebay_core::time::Nanos;
use forebay_dynamodb::auth::{
    AccessAnswer, AccessCommand, AccessList, Caller, Directory, Entry, Follower, Grants, KeyInfo,
    Policy, PolicyKind, Resource, check_name, check_tag,
};
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::client::availability::unix_seconds;
use forebay_server::admin_client::{Cluster, resolve, unexpected};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use serde_json::json;

use super::keys::PROPAGATION;
use crate::cli::connection::Connection;
use crate::common::read_policy;

const EXAMPLES: &str = "Examples:
  forebay admin policies put tenant tenant.json
  forebay admin keys create acme --policy tenant --tag tenant=acme
  forebay admin policies attach tenant --role shop
  forebay admin policies explain --key acme GetItem orders dynamodb:LeadingKeys=acme dynamodb:Attributes=total
  forebay admin policies delete --table orders

Routers follow a change within a second. Policies bind the DynamoDB API, not certificates; see docs/operate/policies.md.";

/// Store, attach and explain the IAM policies of the DynamoDB API
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Create a policy from a JSON file, or replace its text
    Put {
        /// A name for the policy
        #[arg(value_parser = name)]
        name: String,
        /// The policy document
        file: PathBuf,
    },
    /// List the policies with their keys and roles, and the tables that have resource policies
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print a policy's document
    Show(Which),
    /// Delete a policy that no key or role has, or a table's resource policy
    Delete(Which),
    /// Give a key or a role a policy
    Attach(Attachment),
    /// Take a policy from a key or a role
    Detach(Attachment),
    /// Show whether an action is allowed, by which statement, and which condition fails
    #[command(after_help = EXAMPLES)]
    #[command(group = clap::ArgGroup::new("caller").required(true))]
    Explain {
        /// Decide for the key with this name or id
        #[arg(long, group = "caller")]
        key: Option<String>,
        /// Decide for a session of this role
        #[arg(long, group = "caller")]
        role: Option<String>,
        /// Decide for a key that has only this policy document; needs no cluster
        #[arg(long, group = "caller")]
        file: Option<PathBuf>,
        /// The action, as a denial names it: GetItem or dynamodb:GetItem
        action: String,
        /// A table's name, TABLE/index/INDEX, table/TABLE, or an ARN
        resource: String,
        /// Condition keys of the request; repeat a key for several values. Without dynamodb:LeadingKeys or
        /// dynamodb:Attributes, the request reaches all of them
        #[arg(value_name = "KEY=VALUE", value_parser = pair)]
        context: Vec<(String, String)>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// A policy of keys and roles, or a resource policy.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct Which {
    /// The policy's name
    name: Option<String>,
    /// The resource policy of this table
    #[arg(long)]
    table: Option<String>,
    /// The resource policy of this table's streams
    #[arg(long, value_name = "TABLE")]
    streams: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("holder").required(true))]
struct Attachment {
    /// The policy's name
    name: String,
    /// The key's name or id
    #[arg(long, group = "holder")]
    key: Option<String>,
    /// The role's name
    #[arg(long, group = "holder")]
    role: Option<String>,
}

impl Which {
    fn entry_name(&self) -> String {
        match self.table.as_ref().or(self.streams.as_ref()) {
            Some(table) => {
                Resource { table: table.clone(), is_stream: self.streams.is_some() }.entry_name()
            }
            None => format!("policy/{}", self.name.as_deref().unwrap_or_default()),
        }
    }
}

pub(super) fn name(text: &str) -> Result<String, String> {
    check_name(text).map(|()| text.to_owned())
}

fn pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

pub(super) fn tag(text: &str) -> Result<(String, String), String> {
    pair(text).and_then(|(key, value)| check_tag(&key, &value).map(|()| (key, value)))
}

pub(super) fn connect(connection: &Connection) -> Result<Cluster, Failure> {
    Cluster::of(resolve(connection.any_node())?)
}

/// Returns when the changes are durable, and routers have had time to learn of them.
pub(super) fn change(
    cluster: &Cluster,
    commands: impl IntoIterator<Item = AccessCommand>,
) -> Result<(), Failure> {
    commands.into_iter().try_for_each(|it| cluster.submit(&AdminCommand::Access(Box::new(it))))?;
    std::thread::sleep(PROPAGATION);
    Ok(())
}

/// Reads the access list, which has no secrets.
pub(super) fn read_list(cluster: &Cluster) -> Result<AccessList, Failure> {
    let mut follower = Follower::default();
    loop {
        match cluster.ask(&AdminCommand::Access(Box::new(AccessCommand::List(follower.after()))))? {
            (_, AdminAnswer::Access(AccessAnswer::Page(page))) => {
                follower.take(page, Nanos(0), Nanos(0));
            }
            (leader, _) => return Err(unexpected(leader)),
        }
        if let Some(list) = follower.list() {
            return Ok(list.clone());
        }
    }
}

/// Warns of a key's rights that its policies only seem to confine, and of tags that they need and the key lacks. This
/// cannot fail, because the key's change is stored already, and a new key's secret must still be printed.
pub(super) fn warn_of_key(cluster: &Cluster, key: &KeyInfo) {
    let Ok(list) = read_list(cluster) else { return };
    let mut directory = Directory::default();
    directory.apply(Vec::from_iter(list.changes()).into_iter());
    let Some(caller) = directory.key(&key.id) else { return };
    for warning in [caller.warnings(), caller.tag_warnings()].concat() {
        console::note(&format!("warning: {warning}"));
    }
}

/// Names the stored policies that have an invalid value, which counts against requests.
fn warn_of_flaws(list: &AccessList) {
    for entry in list.entries("") {
        let (document, kind) = match entry {
            Entry::Policy(it) => (&it.document, PolicyKind::Identity),
            Entry::Resource(it) => (&it.document, PolicyKind::Resource),
            Entry::Role(role, _) => (&role.trust, PolicyKind::Trust),
            _ => continue,
        };
        if let Err(invalid) = Policy::parse(&document.text, kind) {
            let name = entry.name();
            console::note(&format!("warning: {name} may deny more than it should: {invalid}"));
        }
    }
}

/// The entry with this name. `command` lists the entries of its kind.
pub(super) fn find<'l>(
    list: &'l AccessList,
    name: &str,
    command: &str,
) -> Result<&'l Entry, Failure> {
    let missing = || format!("{name} does not exist; see `forebay admin {command} list`");
    list.get(name).ok_or_else(|| Failure::new(Exit::Usage, missing()))
}

pub(super) fn run(args: &Args, connection: &Connection) -> Result<(), Failure> {
    match &args.command {
        Command::Put { name, file } => {
            let (text, _) = read_policy(file, PolicyKind::Identity)?;
            change(&connect(connection)?, [AccessCommand::PutPolicy { name: name.clone(), text }])?;
            console::print(&format!("stored the policy {name}\n"));
        }
        Command::List { json } => {
            let list = read_list(&connect(connection)?)?;
            print_list(&list, *json);
            warn_of_flaws(&list);
        }
        Command::Show(which) => {
            match find(&read_list(&connect(connection)?)?, &which.entry_name(), "policies")? {
                Entry::Policy(policy) => {
                    console::print(&format!("{}\n", policy.document.text.trim_end()))
                }
                Entry::Resource(policy) => {
                    console::print(&format!("{}\n", policy.document.text.trim_end()))
                }
                _ => {}
            }
        }
        Command::Delete(which) => {
            let (cluster, name) = (connect(connection)?, which.entry_name());
            find(&read_list(&cluster)?, &name, "policies")?;
            change(&cluster, [AccessCommand::Delete(name.clone())])?;
            console::print(&format!("deleted the policy of {name}\n").replace("of policy/", ""));
        }
        Command::Attach(attachment) => attach(&connect(connection)?, attachment, true)?,
        Command::Detach(attachment) => attach(&connect(connection)?, attachment, false)?,
        Command::Explain { key, role, file, action, resource, context, json } => {
            let mut directory = Directory::default();
            if file.is_none() {
                directory
                    .apply(Vec::from_iter(read_list(&connect(connection)?)?.changes()).into_iter());
            }
            let caller = caller(&directory, key.as_deref(), role.as_deref(), file.as_deref())?;
            let explanation =
                caller.explain(action, &resource_path(resource), context, unix_seconds());
            let explanation = explanation.map_err(|problem| Failure::new(Exit::Usage, problem))?;
            console::print_listing(*json, &explanation, || {
                let details = explanation.details.iter().map(|line| format!("  {line}\n"));
                format!("{}\n{}", explanation.summary, String::from_iter(details))
            });
        }
    }
    Ok(())
}

/// The last part of the resource's ARN, which begins with `table/`.
fn resource_path(resource: &str) -> String {
    // A table may be named `table`. Without the prefix, a resource has one or three parts.
    let has_prefix = resource.starts_with("table/") && matches!(resource.split('/').count(), 2 | 4);
    match resource.split_once(":table/") {
        Some((_, path)) => format!("table/{path}"),
        None if has_prefix => resource.to_owned(),
        None => format!("table/{resource}"),
    }
}

fn caller<'d>(
    directory: &'d Directory,
    key: Option<&str>,
    role: Option<&str>,
    file: Option<&Path>,
) -> Result<Caller<'d>, Failure> {
    let missing = |kind: &str| {
        Failure::new(
            Exit::Usage,
            format!("there is no such {kind}; see `forebay admin {kind}s list`"),
        )
    };
    match (file, role) {
        (Some(file), _) => {
            let policy = Arc::new(read_policy(file, PolicyKind::Identity)?.1);
            Ok(Caller::with_policy("user", &file.display().to_string(), &policy))
        }
        (_, Some(role)) => directory.role(role).ok_or_else(|| missing("role")),
        _ => directory.key(key.unwrap_or_default()).ok_or_else(|| missing("key")),
    }
}

fn attach(
    cluster: &Cluster,
    Attachment { name, key, role }: &Attachment,
    is_added: bool,
) -> Result<(), Failure> {
    find(&read_list(cluster)?, &format!("policy/{name}"), "policies")?;
    let key = key.as_ref().map(|it| super::keys::find(cluster, it)).transpose()?;
    let (to, holder) = match (&key, role.as_deref().unwrap_or_default()) {
        (Some(key), _) => (format!("key/{}", key.id), format!("key {}", key.name)),
        (None, role) => (format!("role/{role}"), format!("role {role}")),
    };
    let named = |is_meant: bool| Vec::from_iter(is_meant.then(|| name.clone()));
    let add = Grants { policies: named(is_added), ..Grants::default() };
    change(
        cluster,
        [AccessCommand::Grant { to, add, detach: named(!is_added), untag: Vec::new() }],
    )?;
    console::print(&format!(
        "the {holder} {} the policy {name}\n",
        if is_added { "has" } else { "does not have" }
    ));
    key.iter().filter(|_| is_added).for_each(|it| warn_of_key(cluster, it));
    Ok(())
}

fn print_list(list: &AccessList, json: bool) {
    let holders = |policy: &str| {
        let has_it =
            |it: &&Entry| it.grants().is_some_and(|it| it.policies.iter().any(|it| it == policy));
        Vec::from_iter(list.entries("").filter(has_it).map(|entry| match entry {
            Entry::Key(key, _) => format!("user/{}", key.info.name),
            _ => entry.name(),
        }))
    };
    let rows = Vec::from_iter(list.entries("").filter_map(|entry| match entry {
        Entry::Policy(policy) => Some((Some(policy.name.as_str()), holders(&policy.name))),
        Entry::Resource(_) => Some((None, vec![entry.name()])),
        _ => None,
    }));
    let objects = Vec::from_iter(
        rows.iter().map(|(name, holders)| json!({ "name": name, "attached_to": holders })),
    );
    console::print_listing(json, &objects, || {
        let rows = rows.iter().map(|(name, holders)| {
            [name.unwrap_or("(resource policy)").to_owned(), holders.join(", ")]
        });
        columns(
            ["name", "attached to"],
            rows.collect(),
            "no policies; `forebay admin policies put` stores one",
        )
    });
}

/// A table with aligned columns, or the text for none.
pub(super) fn columns<const N: usize>(
    titles: [&str; N],
    mut rows: Vec<[String; N]>,
    none: &str,
) -> String {
    if rows.is_empty() {
        return format!("{none}\n");
    }
    rows.insert(0, titles.map(str::to_owned));
    let widths: [usize; N] =
        std::array::from_fn(|at| rows.iter().map(|it| it[at].len()).max().unwrap_or(0));
    let line = |row: &[String; N]| {
        let cells = String::from_iter(
            row.iter()
                .zip(widths)
                .map(|(cell, width)| cell.clone() + &" ".repeat(width + 2 - cell.len())),
        );
        format!("{}\n", cells.trim_end())
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explain_accepts_a_resource_with_or_without_its_prefix() {
        for path in ["orders", "orders/index/by-date", "table", "table/index/by-date"] {
            let full = format!("table/{path}");
            for resource in [path, &full, &format!("arn:aws:dynamodb:eu:000000000000:{full}")] {
                assert_eq!(resource_path(resource), full);
            }
        }
    }

    #[test]
    fn explanations_and_tag_warnings_name_the_policys_file() {
        let folder = tempfile::tempdir().unwrap();
        let (file, directory) = (folder.path().join("tenant.json"), Directory::default());
        let resource = "arn:aws:dynamodb:*:*:table/${aws:PrincipalTag/tenant}";
        let statement = json!({ "Effect": "Allow", "Action": "*", "Resource": resource });
        let policy = json!({ "Version": "2012-10-17", "Statement": statement });
        std::fs::write(&file, policy.to_string()).unwrap();
        let caller = caller(&directory, None, None, Some(&file)).unwrap();
        let details = caller.explain("GetItem", "table/orders", &[], 0).unwrap().details;
        assert!(details[0].contains("tenant.json: statement 1"), "{details:?}");
        let warnings = caller.tag_warnings();
        assert!(
            warnings[0].contains("tenant.json uses ${aws:PrincipalTag/tenant}"),
            "{warnings:?}"
        );
    }
}
