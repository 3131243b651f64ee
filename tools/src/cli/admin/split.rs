//! `admin split`: splits a partition in two.
//!
//! ```text
//!   CLI ──► DescribeTable ─► the named node    get the key schema and hash seed, for the split point
//!       ──► Routes ─► every shard              find the partition's leader
//!       ──► Split ─► that leader               repeated after a temporary rejection
//!       ◄── Routes ── until both halves have a leader
//! ```
//!
//! The request names the partition's epoch, so a retry cannot split it twice.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forebay_core::routing::Separator;
use forebay_core::table::TableStatus;
use forebay_net::admin::{AdminAnswer, AdminCommand, RouteDescription};
use forebay_server::admin_client::{certificates, resolve, try_ask, unexpected};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

use super::routes::{CollectedRoutes, collect, render};
use super::table::is_missing;
use crate::cli::data;

/// How long the split may take, until both halves have a leader.
const SPLIT_MAX: Duration = Duration::from_secs(60);
/// How long to wait for all sizes. In a fast-growing table, some partition is always splitting.
const SIZES_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The partition to split: the one that contains the split point, or else the largest.
fn choose<'a>(
    routes: &'a [RouteDescription],
    cut: Option<&Separator>,
) -> Option<&'a RouteDescription> {
    let Some(cut) = cut.map(|cut| format!("{cut:?}")) else {
        // The lowest of equals.
        return routes.iter().rev().max_by_key(|route| route.bytes);
    };
    let has_it = |route: &&RouteDescription| {
        route.first <= cut && route.end.as_ref().is_none_or(|end| cut < *end)
    };
    routes.iter().find(has_it)
}

/// Whether every partition of a table is there.
fn are_complete(routes: &[RouteDescription]) -> bool {
    let firsts = routes.iter().map(|route| Some(route.first.as_str())).chain([None]);
    let ends = [Some("")].into_iter().chain(routes.iter().map(|route| route.end.as_deref()));
    firsts.eq(ends)
}

/// Whether all sizes are reliable. Until a checkpoint has cut the tree, each half reports its
/// parent's size.
fn are_sizes_known(routes: &[RouteDescription]) -> bool {
    are_complete(routes) && routes.iter().all(|route| route.split.as_deref() != Some("cutting"))
}

/// Whether the table now consists of other groups: it was deleted and created again. A split keeps the group.
fn is_replaced(routes: &[RouteDescription], whole: &RouteDescription) -> bool {
    are_complete(routes) && routes.iter().all(|route| route.group != whole.group)
}

/// The lower half of what was this partition, and the upper one, if both are led.
fn halves<'a>(
    routes: &'a [RouteDescription],
    whole: &RouteDescription,
) -> Option<[&'a RouteDescription; 2]> {
    let lower = routes.iter().find(|route| route.group == whole.group)?;
    let is_next = |route: &&RouteDescription| Some(&route.first) == lower.end.as_ref();
    (lower.epoch > whole.epoch).then_some([lower, routes.iter().find(is_next)?])
}

/// Prints each new reason for waiting, and enforces the timeout.
struct Progress {
    until: Instant,
    said: String,
}

impl Progress {
    fn wait(&mut self, words: String) -> Result<(), Failure> {
        if Instant::now() > self.until {
            let message = format!(
                "the split is not complete: {words}; check `forebay admin routes` and `forebay \
                 admin groups`, and repeat this command if necessary"
            );
            return Err(Failure::new(Exit::Other, message));
        }
        if self.said != words {
            console::note(&words);
            self.said = words;
        }
        std::thread::sleep(POLL_INTERVAL);
        Ok(())
    }
}

/// Splits a partition: before a partition key, after the item with a full key, or in the middle.
pub(super) fn split(name: &str, table: &str, at: &[String]) -> Result<(), Failure> {
    let address = resolve(name)?;
    let description = data::description_of(address, table, certificates())?;
    if description.status != TableStatus::Active {
        let state = description.status.name();
        let message = format!("table {table} is {state}: only an ACTIVE table can be split");
        return Err(Failure::new(Exit::Usage, message));
    }
    let cut = (!at.is_empty()).then(|| data::cut_at(&description, at)).transpose()?;
    match split_partition(address, table, cut.as_ref())? {
        Some(halves) => console::print(&render(&halves)),
        None => console::print(&format!("a partition of {table} already starts at that key\n")),
    }
    Ok(())
}

/// Splits at `cut`, or the largest partition in the middle. Returns the halves once both have a
/// leader, or None if `cut` is already a boundary.
pub(super) fn split_partition(
    address: SocketAddr,
    table: &str,
    cut: Option<&Separator>,
) -> Result<Option<[RouteDescription; 2]>, Failure> {
    let until = Instant::now() + SPLIT_MAX;
    let mut progress = Progress { until, said: String::new() };
    let sizes_until = Instant::now() + SIZES_MAX;
    let (mut whole, mut is_taken) = (None::<RouteDescription>, false);
    let digits = cut.map(|cut| format!("{cut:?}"));
    loop {
        let CollectedRoutes { routes, silent } = collect(address, Some(table))?;
        if routes.is_empty() && is_missing(address, table)
            || whole.as_ref().is_some_and(|whole| is_replaced(&routes, whole))
        {
            return Err(Failure::new(Exit::Other, format!("table {table} was deleted meanwhile")));
        }
        if let Some([lower, upper]) = whole.as_ref().and_then(|whole| halves(&routes, whole)) {
            if digits.as_ref().is_none_or(|digits| *digits == upper.first) {
                return Ok(Some([lower.clone(), upper.clone()]));
            }
            // Another split came first, at another place.
            (whole, is_taken) = (None, false);
        }
        let chosen = match &whole {
            // One that has gone on is waited for.
            Some(whole) => {
                routes.iter().find(|route| (route.group, route.epoch) == (whole.group, whole.epoch))
            }
            None if cut.is_none() && Instant::now() < sizes_until && !are_sizes_known(&routes) => {
                progress.wait("a partition's size is not known yet".to_owned())?;
                continue;
            }
            None => choose(&routes, cut),
        };
        let Some(chosen) = chosen else {
            let why = silent.first().map_or_else(String::new, |why| format!(" ({why})"));
            progress.wait(format!("the partition or one of its halves has no leader yet{why}"))?;
            continue;
        };
        if digits.as_ref() == Some(&chosen.first) {
            return Ok(None);
        }
        let (group, epoch) = (chosen.group, chosen.epoch);
        let leader = chosen.leader;
        whole.get_or_insert_with(|| chosen.clone());
        let Some(leader) = leader else {
            progress.wait(format!("group {group} has no leader"))?;
            continue;
        };
        match try_ask(leader, &AdminCommand::Split { group, epoch, cut: digits.clone() }) {
            Ok(AdminAnswer::Accepted) => {
                is_taken = true;
                progress.wait(format!("group {group} is splitting on {leader}"))?;
            }
            Ok(_) => return Err(unexpected(leader)),
            Err(rejection) => {
                // A partition that has changed since the order was given is looked at again.
                let is_same =
                    |route: &RouteDescription| (route.group, route.epoch) == (group, epoch);
                if !rejection.is_temporary
                    && !is_taken
                    && collect(address, Some(table))?.routes.iter().any(is_same)
                {
                    return Err(rejection.failure);
                }
                progress
                    .wait(format!("group {group} is waiting: {}", rejection.failure.message))?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(group: u64, first: &str, end: Option<&str>, epoch: u64) -> RouteDescription {
        RouteDescription {
            table: Some("shop".to_owned()),
            group,
            first: first.to_owned(),
            end: end.map(str::to_owned),
            epoch,
            ballot: 1,
            leader: None,
            items: None,
            bytes: Some(100 - group),
            split: None,
        }
    }

    #[test]
    fn the_largest_is_not_chosen_while_a_size_is_missing_or_that_of_the_whole() {
        let mut both = [route(1, "", Some("80"), 2), route(2, "80", None, 2)];
        assert!(are_sizes_known(&both));
        assert!(![&both[..1], &both[1..], &[]].into_iter().any(are_sizes_known));
        both[1].split = Some("cutting".to_owned());
        assert!(!are_sizes_known(&both));
    }

    #[test]
    fn a_table_that_was_created_again_is_told_from_one_that_lacks_a_leader() {
        let whole = route(1, "", Some("80"), 1);
        assert!(is_replaced(&[route(7, "", None, 1)], &whole));
        assert!(!is_replaced(&[route(2, "80", None, 1)], &whole));
        assert!(!is_replaced(&[whole.clone(), route(2, "80", None, 1)], &whole));
    }

    #[test]
    fn a_split_is_done_when_both_halves_are_led() {
        let before = [route(1, "", Some("80"), 1), route(2, "80", None, 1)];
        let cut = Separator::before_hash(0x40 << 56);
        let group = |cut: Option<&Separator>| choose(&before, cut).map(|route| route.group);
        assert_eq!((group(Some(&cut)), group(None)), (Some(1), Some(1)));
        assert_eq!(group(Some(&Separator::before_hash(0x80 << 56))), Some(2));
        let whole = &before[0];
        assert!(halves(&before, whole).is_none());
        let lower = route(1, "", Some("40"), 2);
        assert!(halves(&[lower.clone(), before[1].clone()], whole).is_none(), "nobody leads 3");
        let all = [lower, route(3, "40", Some("80"), 2), before[1].clone()];
        assert_eq!(halves(&all, whole).map(|both| both.map(|half| half.group)), Some([1, 3]));
    }
}
