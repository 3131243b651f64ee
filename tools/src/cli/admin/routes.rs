//! `admin routes`: each partition's key range and leader.

use std::cmp::Reverse;
use std::net::SocketAddr;

use forebay_core::size::ByteSize;
use forebay_net::admin::{AdminAnswer, AdminCommand, RouteDescription};
use forebay_recovery::Unserved;
use forebay_server::admin_client::{all_shards, ask, describe, quorums, resolve, unexpected};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

/// Fetches all routes from one shard or MemDS server. A MemDS server also reports whether they are
/// complete.
fn fetch_routes(
    address: SocketAddr,
    table: Option<&str>,
) -> Result<(Vec<RouteDescription>, Option<bool>), Failure> {
    let (mut routes, mut behind) = (Vec::new(), None);
    loop {
        let table = table.map(str::to_owned);
        match ask(address, &AdminCommand::Routes { table, behind })? {
            AdminAnswer::Routes(mut page) => {
                let leaders = page.routes.iter_mut().filter_map(|route| route.leader.as_mut());
                // A standalone node does not know its external address.
                let unknown = leaders.filter(|leader| leader.ip().is_unspecified());
                unknown.for_each(|leader| leader.set_ip(address.ip()));
                routes.extend(page.routes);
                behind = page.next;
                if behind.is_none() {
                    return Ok((routes, page.complete));
                }
            }
            _ => return Err(unexpected(address)),
        }
    }
}

/// The routes from a MemDS server, or from all shards of a cluster.
pub(super) struct CollectedRoutes {
    /// One per group.
    pub(super) routes: Vec<RouteDescription>,
    /// Why some may be missing.
    pub(super) silent: Vec<String>,
}

/// Asks a MemDS server, or every shard of the cluster that the node at `address` is in.
pub(super) fn collect(
    address: SocketAddr,
    table: Option<&str>,
) -> Result<CollectedRoutes, Failure> {
    let (mut routes, complete) = fetch_routes(address, table)?;
    let mut silent = Vec::new();
    if complete.is_none() {
        for shard in all_shards(address)? {
            match fetch_routes(shard, table) {
                Ok((more, _)) => routes.extend(more),
                Err(failure) => silent.push(failure.message),
            }
        }
        // The first shard was queried twice, perhaps under two addresses.
        keep_newest(&mut routes);
    }
    if complete == Some(false) {
        silent.push(format!(
            "{address} does not have all routes yet; run `forebay status --http` with its HTTP \
             address for details"
        ));
    }
    routes.sort_by(|a, b| (&a.table, &a.first).cmp(&(&b.table, &b.first)));
    Ok(CollectedRoutes { routes, silent })
}

/// The partitions of a standalone node's table, whose catalog does not record splits. None in a cluster, or if the node
/// does not list them.
pub(crate) fn standalone_partitions(node: &str, table: &str) -> Option<usize> {
    let address = resolve(node).ok()?;
    describe(address).ok().filter(|node| node.topology.is_none())?;
    Some(collect(address, Some(table)).ok()?.routes.len())
}

fn leaderless(unserved: &Unserved) -> RouteDescription {
    let (group, epoch) = unserved.listed.unwrap_or_default();
    RouteDescription {
        table: unserved.table.clone(),
        group: group.0,
        first: format!("{:?}", unserved.range.first()),
        end: unserved.range.end().map(|it| format!("{it:?}")),
        epoch,
        ballot: 0,
        leader: None,
        items: None,
        bytes: None,
        split: None,
    }
}

/// Keeps each group's route with the highest ballot and epoch.
fn keep_newest(routes: &mut Vec<RouteDescription>) {
    routes.sort_by_key(|route| (route.group, Reverse((route.ballot, route.epoch))));
    routes.dedup_by_key(|route| route.group);
}

/// Runs the command.
pub(super) fn show(name: &str, table: Option<&str>, json: bool) -> Result<(), Failure> {
    let address = resolve(name)?;
    let CollectedRoutes { mut routes, mut silent } = collect(address, table)?;
    // A MemDS server cannot be asked this, and keeps the last routes of such partitions.
    if describe(address).is_ok() {
        let mut unserved = quorums::unserved(address);
        if let Ok(ranges) = &mut unserved {
            ranges.retain(|it| table.is_none() || it.table.as_deref() == table);
            routes.splice(..0, ranges.iter().map(leaderless));
            routes.sort_by(|a, b| (&a.table, &a.first).cmp(&(&b.table, &b.first)));
            routes.dedup_by(|later, kept| {
                kept.leader.is_none() && (&later.table, &later.first) == (&kept.table, &kept.first)
            });
        }
        silent.extend(quorums::render(&unserved).lines().next().map(str::to_owned));
    }
    if let Some(table) = table.filter(|_| routes.is_empty()) {
        silent.push(format!("no reachable shard leads a partition of table {table}"));
        return Err(Failure::new(Exit::Other, silent.join("\n")));
    }
    console::print_listing(json, &routes, || render(&routes));
    silent.iter().for_each(|message| console::note(message));
    Ok(())
}

/// One line a partition. Keys are shown as they are ordered: by their hash, in hexadecimal digits.
pub(super) fn render(routes: &[RouteDescription]) -> String {
    let names = routes.iter().filter_map(|route| route.table.as_ref());
    let width = names.map(String::len).fold(20, usize::max);
    let mut text = format!(
        "{:<width$} {:<18} {:<18} {:<20} {:>5}  {:<22} {:>10} {:>10}  {}\n",
        "table", "from", "up to", "group", "epoch", "leader", "items", "size", "split"
    );
    for route in routes {
        let known = |value: Option<String>| value.unwrap_or_else(|| "?".to_owned());
        text.push_str(&format!(
            "{:<width$} {:<18} {:<18} {:<20} {:>5}  {:<22} {:>10} {:>10}  {}\n",
            route.table.as_deref().unwrap_or("(system)"),
            if route.first.is_empty() { "the first key" } else { &route.first },
            route.end.as_deref().unwrap_or("the last key"),
            route.group,
            route.epoch,
            route.leader.map_or_else(|| "none".to_owned(), |leader| leader.to_string()),
            known(route.items.map(|items| items.to_string())),
            known(route.bytes.map(|bytes| ByteSize(bytes).to_string())),
            route.split.as_deref().unwrap_or("-"),
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route() -> RouteDescription {
        RouteDescription {
            table: Some("shop".to_owned()),
            group: 7,
            first: "80".to_owned(),
            end: None,
            epoch: 1,
            ballot: 3,
            leader: None,
            items: Some(12),
            bytes: None,
            split: None,
        }
    }

    /// A partition may divide between two questions to its leader.
    #[test]
    fn of_one_group_the_newest_word_stays() {
        let said = |ballot, epoch| RouteDescription { ballot, epoch, ..route() };
        let mut routes = vec![said(3, 1), said(3, 2), said(2, 1)];
        keep_newest(&mut routes);
        assert_eq!(routes, [said(3, 2)]);
    }

    #[test]
    fn what_is_not_known_is_shown_as_such() {
        let text = render(&[route()]);
        let line = text.lines().nth(1).unwrap();
        let words: Vec<&str> = line.split_whitespace().collect();
        assert_eq!(words, ["shop", "80", "the", "last", "key", "7", "1", "none", "12", "?", "-"]);
    }
}
