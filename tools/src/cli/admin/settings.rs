//! `admin settings`: shows, changes and resets the settings that must be equal on all nodes.

use std::net::SocketAddr;

use forebay_net::admin::{AdminAnswer, AdminCommand, ArchiveCommand, NodeDescription};
use forebay_net::replication::{
    FileSettings, Leadership, LeadershipChange, Setting, SettingsChange, Topology, Value, Values,
};
use forebay_server::admin_client::{ask, describe, describe_all, resolve};
use forebay_server::config::archive::bucket_url;
use forebay_server::config::default_cluster_settings;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use serde::Serialize;

use super::cluster_changes::{follow, list_of, request_change};
use super::policies::columns;
use crate::cli::connection::Connection;
use crate::common::leadership::lease_millis;

/// No file has this setting, and the node list keeps it with the other settings for leaders.
const LEASE: &str = "lease";

const EXAMPLES: &str = "Examples:
  forebay admin settings                                 show all, and the nodes whose files differ
  forebay admin settings rebuild_after_seconds 1800      change one on all nodes
  forebay admin settings rebuild_after_seconds --reset   return to its default
  forebay admin settings archive.allowed_buckets s3://exports,s3://imports
  forebay admin settings lease 800ms                     for zones that are 200 ms apart

`forebay node --print-sample-config` explains the settings. A node that is down learns of a change when it returns.

After a leader's node dies, its partitions serve no writes until the lease has expired. A lease of 400ms, the default,
suits round trips of up to 100 ms. For longer ones, add two round trips. `forebay status` shows the round trips.";

/// Show, change or reset the settings that all nodes share
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// The setting [default: all]
    name: Option<String>,
    /// Its new value
    #[arg(conflicts_with = "reset")]
    value: Option<String>,
    /// Give the setting its default
    #[arg(long, requires = "name")]
    reset: bool,
    /// Confirm a change whose effects cannot be undone, such as a shorter retention or smaller partitions
    #[arg(long)]
    yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct Row {
    name: &'static str,
    value: String,
    default: String,
}

fn usage(message: String) -> Failure {
    Failure::new(Exit::Usage, message)
}

pub(super) fn run(args: &Args, connection: &Connection) -> Result<(), Failure> {
    let name = args.name.as_deref();
    let setting = name.filter(|name| *name != LEASE).map(named).transpose()?;
    let node = resolve(connection.any_node())?;
    let known = describe(node)?;
    if !known.clustered {
        return Err(usage(format!("{node} is a standalone node: edit its file, and restart it")));
    }
    let mut list = list_of(node, &known)?.clone();
    let mut values = current_values(&known);
    if args.reset || args.value.is_some() {
        list = match setting {
            Some(setting) => change(node, &list, (setting, values.get(setting.name)), args)?,
            None => change_lease(node, args.value.as_deref())?,
        };
    }
    values.extend(list.settings.values.clone());
    let mut rows = rows(&values, &list.leadership);
    rows.retain(|row| name.is_none_or(|name| name == row.name));
    if let Some(name) = name.filter(|_| rows.is_empty()) {
        return Err(usage(format!("{name} has no value, because the cluster has no archive")));
    }
    console::print_listing(args.json, &rows, || {
        let cells =
            rows.iter().map(|it| [it.name.to_owned(), it.value.clone(), it.default.clone()]);
        columns(["setting", "value", "default"], cells.collect(), "")
    });
    warnings(&list).iter().for_each(|words| console::note(words));
    Ok(())
}

/// The node's own values, overridden by those of the archive, and then by the cluster settings.
fn current_values(known: &NodeDescription) -> Values {
    let mut values = known.instance.file.values.clone();
    let command = AdminCommand::Archive(Box::new(ArchiveCommand::Describe));
    if let Some(Ok(AdminAnswer::Archive(state))) =
        known.reached_leader().map(|at| ask(at, &command))
    {
        values.extend(state.archive.iter().flat_map(|it| Setting::of_archive(&it.settings)));
    }
    values.extend(known.topology.iter().flat_map(|list| list.settings.values.clone()));
    values
}

/// What the change may do that setting the old value again would not undo.
fn lasting_effect(setting: Setting, old: &Value, new: &Value) -> Option<&'static str> {
    let off = &Value::Number(0);
    match setting {
        Setting::RETENTION if new < old => Some("the archive would delete its older history"),
        Setting::BACKLOG if new < old => Some("the archive would get gaps sooner in an outage"),
        Setting::SHARE_ZONES if new > old => {
            Some("the loss of a second zone could lose acknowledged writes")
        }
        Setting::SPLIT_BYTES if new == off => None,
        Setting::SPLIT_BYTES
        | Setting::READ_UNITS
        | Setting::WRITE_UNITS
        | Setting::SEARCH_BYTES
        | Setting::SHARD_UNITS
            if new < old || old == off =>
        {
            Some("many partitions might split, and partitions never merge")
        }
        _ => None,
    }
}

fn named(name: &str) -> Result<Setting, Failure> {
    Setting::named(name).ok_or_else(|| {
        let all = Vec::from_iter(Setting::ALL.iter().map(|it| it.name)).join(", ");
        usage(format!("{name} is not a cluster setting; those are {all} and {LEASE}"))
    })
}

fn rows(values: &Values, leadership: &Leadership) -> Vec<Row> {
    let defaults = default_cluster_settings();
    let row = |it: &Setting| {
        let (value, default) = (it.show(values.get(it.name)?), it.show(&defaults[it.name]));
        Some(Row { name: it.name, value, default })
    };
    let [value, default] =
        [leadership, &Leadership::default()].map(|it| format!("{}ms", it.lease_millis));
    Setting::ALL.iter().filter_map(row).chain([Row { name: LEASE, value, default }]).collect()
}

fn warnings(list: &Topology) -> Vec<String> {
    let Leadership { lease_millis, longest_lease_millis, .. } = list.leadership;
    let mut all = Vec::from_iter((longest_lease_millis > lease_millis).then(|| {
        format!("a restarted node votes after {longest_lease_millis} ms, the longest lease so far")
    }));
    let files = files_of(list);
    if list.settings.is_empty() {
        all.push(
            "the cluster has not stored its settings yet, so each node follows its own file".into(),
        );
        all.extend(FileSettings::first_values(&files).err());
    }
    let difference = |(name, file): &(String, FileSettings)| {
        Some(format!("{name} {}", file.difference(&list.settings)?))
    };
    all.extend(files.iter().filter_map(difference));
    all
}

/// The name and the file of each node that responds. The others get a note.
pub(super) fn files_of(list: &Topology) -> Vec<(String, FileSettings)> {
    let nodes = Vec::from_iter(list.nodes.iter().filter(|node| !node.is_gone()));
    let described = describe_all(&Vec::from_iter(nodes.iter().map(|node| node.native[0])));
    let files = nodes.iter().zip(described).filter_map(|(node, found)| {
        let note = |it: &Failure| {
            console::note(&format!("the file of {} was not compared: {}", node.name(), it.message))
        };
        Some((node.name(), found.inspect_err(note).ok()?.instance.file))
    });
    files.collect()
}

/// Like [`files_of`], for a cluster's first values. A minority of the nodes must not decide them.
pub(super) fn files_of_majority(list: &Topology) -> Result<Vec<(String, FileSettings)>, Failure> {
    let (files, nodes) = (files_of(list), list.nodes.iter().filter(|it| !it.is_gone()).count());
    if 2 * files.len() <= nodes {
        let words = "nothing was changed: most nodes must respond to this machine, so that their settings are compared";
        return Err(Failure::new(Exit::Unreachable, words));
    }
    Ok(files)
}

/// The change that gives a cluster its first values. Fails if the files differ.
pub(super) fn first_values(files: &[(String, FileSettings)]) -> Result<SettingsChange, Failure> {
    let values = FileSettings::first_values(files);
    values.map(SettingsChange::Adopt).map_err(|why| usage(format!("nothing was changed: {why}")))
}

fn change(
    node: SocketAddr,
    list: &Topology,
    (setting, old): (Setting, Option<&Value>),
    args: &Args,
) -> Result<Topology, Failure> {
    let name = setting.name;
    let value = match &args.value {
        Some(text) => setting.parse(text).map_err(|problem| usage(format!("{name} {problem}")))?,
        None => default_cluster_settings()[name].clone(),
    };
    let value = match value {
        Value::Places(places) => {
            // The nodes do not have this command's working directory.
            let is_relative = |it: &&String| !it.starts_with('/') && !it.contains("://");
            if let Some(place) = places.iter().find(is_relative) {
                return Err(usage(format!("'{place}' must begin with s3:// or with a slash")));
            }
            let urls: Result<_, _> = places.iter().map(|it| bucket_url(it)).collect();
            Value::Places(urls.map_err(usage)?)
        }
        other => other,
    };
    if let Some(old) = old.filter(|old| **old != value) {
        let [from, to] = [old, &value].map(|it| setting.show(it));
        if let Some(effect) = lasting_effect(setting, old, &value).filter(|_| !args.yes) {
            return Err(usage(format!(
                "with {name} at {to} instead of {from}, {effect}; add --yes to confirm"
            )));
        }
        console::note(&format!("changing {name} from {from} to {to}"));
    }
    if list.settings.is_empty() {
        // The cluster of `forebay dev` begins without settings, and so does a salvaged one that lost its list.
        let mut files = files_of_majority(list)?;
        files.iter_mut().for_each(|(_, file)| _ = file.values.remove(name));
        record(node, &first_values(&files)?)?;
    }
    let list = record(node, &SettingsChange::Set(name.to_owned(), value))?;
    follow(&list, |it| it.settings.revision >= list.settings.revision, "the change is recorded")?;
    Ok(list)
}

fn change_lease(node: SocketAddr, text: Option<&str>) -> Result<Topology, Failure> {
    let millis = text.map_or(Ok(Leadership::default().lease_millis), lease_millis);
    super::leadership::apply(node, LeadershipChange::Lease(millis.map_err(usage)?))
}

/// Makes the change in the system group, and returns the new node list.
pub(super) fn record(node: SocketAddr, change: &SettingsChange) -> Result<Topology, Failure> {
    let command = AdminCommand::Settings(change.clone());
    Ok(request_change(node, &command, |it| it.settings.has(change))?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_that_cannot_be_undone_needs_a_confirmation() {
        for (setting, old, new, is_lasting) in [
            (Setting::SPLIT_BYTES, "10GiB", "10MiB", true),
            (Setting::SPLIT_BYTES, "0", "10MiB", true),
            (Setting::SPLIT_BYTES, "10GiB", "0", false),
            (Setting::WRITE_UNITS, "1000", "2000", false),
            (Setting::SHARE_ZONES, "false", "true", true),
            (Setting::SHARE_ZONES, "true", "false", false),
            (Setting::RETENTION, "35", "90", false),
            (Setting::REBUILD_AFTER, "600", "0", false),
        ] {
            let [old, new] = [old, new].map(|it| setting.parse(it).unwrap());
            assert_eq!(
                lasting_effect(setting, &old, &new).is_some(),
                is_lasting,
                "{setting:?} {new:?}"
            );
        }
    }
}
