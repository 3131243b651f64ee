//! `admin quota`: shows, sets and removes the quotas of groups of tables.

use std::str::FromStr;

use forebay_core::admission::Quota;
use forebay_core::size::ByteSize;
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::quotas::{QuotaCommand, QuotaUsage};
use forebay_server::admin_client::{Cluster, resolve, unexpected};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

use super::keys::{PROPAGATION, pattern};
use crate::cli::connection::Connection;

const EXAMPLES: &str = "Examples:
  forebay admin quota                                        list the quotas and their usage
  forebay admin quota 'shop-*' --bytes 500GiB --tables 20    set limits; the quota's other limits stay
  forebay admin quota 'shop-*' --write-units 5000 --read-units none
  forebay admin quota 'shop-*' --remove

A quota applies to all matching tables together, with their indexes and streams. In a pattern, * stands for any
characters; quote it. No two quotas' patterns may overlap. Beyond the bytes, Puts and Updates fail, while reads and
deletes go on. Beyond the units, requests are throttled.";

/// Show or set the quotas of groups of tables: bytes, tables, and units per second
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
#[command(group = clap::ArgGroup::new("limits").multiple(true).requires("pattern"))]
pub(super) struct Args {
    /// The tables' names [default: list all quotas]
    #[arg(value_parser = pattern)]
    pattern: Option<String>,
    /// Stored bytes, in one replica and before compression
    #[arg(long, value_name = "SIZE|none", group = "limits", value_parser = limit::<ByteSize>)]
    bytes: Option<Limit<ByteSize>>,
    /// The number of tables
    #[arg(long, value_name = "N|none", group = "limits", value_parser = limit::<u64>)]
    tables: Option<Limit<u64>>,
    /// Read units per second
    #[arg(long, value_name = "N|none", group = "limits", value_parser = limit::<u64>)]
    read_units: Option<Limit<u64>>,
    /// Write units per second
    #[arg(long, value_name = "N|none", group = "limits", value_parser = limit::<u64>)]
    write_units: Option<Limit<u64>>,
    /// Remove the quota
    #[arg(long, requires = "pattern", conflicts_with = "limits")]
    remove: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The value of an option. None removes the limit.
#[derive(Clone, Copy, Debug)]
struct Limit<T>(Option<T>);

fn limit<T: FromStr<Err: ToString>>(text: &str) -> Result<Limit<T>, String> {
    let value = (text != "none").then(|| text.parse().map_err(|it: T::Err| it.to_string()));
    value.transpose().map(Limit)
}

impl Args {
    /// The quota with the limits that the options name. None if they name none.
    fn applied_to(&self, old: Quota) -> Option<Quota> {
        let bytes = self.bytes.map(|Limit(size)| Limit(size.map(|it| it.0)));
        let given = [bytes, self.tables, self.read_units, self.write_units];
        let mut quota = old;
        let Quota { bytes, tables, read_units, write_units, .. } = &mut quota;
        for (limit, given) in [bytes, tables, read_units, write_units].into_iter().zip(given) {
            *limit = given.map_or(*limit, |it| it.0);
        }
        given.iter().any(Option::is_some).then_some(quota)
    }
}

pub(super) fn run(args: &Args, connection: &Connection) -> Result<(), Failure> {
    let cluster = Cluster::of(resolve(connection.any_node())?)?;
    let mut quotas = list(&cluster)?;
    if let Some(pattern) = &args.pattern {
        let old = quotas.iter().map(|it| &it.quota).find(|it| it.pattern == *pattern);
        let unlimited = || Quota { pattern: pattern.clone(), ..Quota::default() };
        let command = match args.applied_to(old.cloned().unwrap_or_else(unlimited)) {
            Some(quota) => Some(QuotaCommand::Set(quota)),
            None if old.is_none() => {
                let message =
                    format!("no quota has the pattern {pattern}; `forebay admin quota` lists all");
                return Err(Failure::new(Exit::Usage, message));
            }
            None => args.remove.then(|| QuotaCommand::Remove(pattern.clone())),
        };
        if let Some(command) = command {
            cluster.submit(&AdminCommand::Quotas(command))?;
            // Shards ask once a second, and report their sizes when they do.
            std::thread::sleep(PROPAGATION * 5 / 4);
            quotas = list(&cluster)?;
        }
        quotas.retain(|it| it.quota.pattern == *pattern);
    }
    console::print_listing(args.json, &quotas, || match &args.pattern {
        Some(pattern) if args.remove => format!("removed the quota {pattern}\n"),
        _ => table(&quotas),
    });
    Ok(())
}

fn list(cluster: &Cluster) -> Result<Vec<QuotaUsage>, Failure> {
    match cluster.ask(&AdminCommand::Quotas(QuotaCommand::List))? {
        (_, AdminAnswer::Quotas(quotas)) => Ok(quotas),
        (leader, _) => Err(unexpected(leader)),
    }
}

fn table(quotas: &[QuotaUsage]) -> String {
    if quotas.is_empty() {
        return "no quotas; see `forebay admin quota --help`\n".to_owned();
    }
    let width = quotas.iter().map(|it| it.quota.pattern.len()).fold("pattern".len(), usize::max);
    let line = |[pattern, bytes, streams, unmerged, tables, reads, writes, state]: [&str; 8]| {
        let line = format!(
            "{pattern:width$}  {bytes:24}  {streams:10}  {unmerged:10}  {tables:12}  {reads:10}  {writes:11}  {state}"
        );
        line.trim_end().to_owned() + "\n"
    };
    let row = |usage: &QuotaUsage| {
        let QuotaUsage { quota, used_bytes, stream_bytes, unmerged_bytes, used_tables, is_full } =
            usage;
        let of = |max: Option<String>| max.map(|it| format!(" of {it}")).unwrap_or_default();
        let [reads, writes] =
            quota.units().map(|it| it.map_or("-".to_owned(), |it| it.to_string()));
        line([
            &quota.pattern,
            &format!(
                "{}{}",
                ByteSize(*used_bytes),
                of(quota.bytes.map(|it| ByteSize(it).to_string()))
            ),
            &ByteSize(*stream_bytes).to_string(),
            &ByteSize(*unmerged_bytes).to_string(),
            &format!("{used_tables}{}", of(quota.tables.map(|it| it.to_string()))),
            &reads,
            &writes,
            if *is_full { "full: Puts and Updates fail" } else { "" },
        ])
    };
    let head = line([
        "pattern",
        "stored",
        "in streams",
        "unmerged",
        "tables",
        "read units",
        "write units",
        "",
    ]);
    head + &String::from_iter(quotas.iter().map(row))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn options_change_only_the_limits_that_they_name() {
        let parse = |words: &str| Line::try_parse_from(words.split(' ')).map(|it| it.args);
        let old = Quota {
            pattern: "a*".to_owned(),
            tables: Some(3),
            read_units: Some(5),
            ..Quota::default()
        };
        let new = parse("quota a* --bytes 1KiB --read-units none").unwrap().applied_to(old.clone());
        assert_eq!(new, Some(Quota { bytes: Some(1024), read_units: None, ..old.clone() }));
        assert_eq!(parse("quota a*").unwrap().applied_to(old), None);
        for wrong in [
            "quota --tables 1",
            "quota --remove",
            "quota a* --remove --tables 1",
            "quota a* --bytes x",
        ] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
