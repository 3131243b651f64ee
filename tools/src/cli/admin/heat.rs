//! `admin heat`: the load of a table and its indexes per partition during the last second.

use forebay_core::plural::counted;
use forebay_net::admin::{AdminAnswer, AdminCommand, PartitionHeat, SplitNote};
use forebay_server::admin_client::heat::{Heat, Partition, merge_reports};
use forebay_server::admin_client::{all_shards, ask_all, resolve, unexpected};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

/// The most partitions to show.
const SHOWN: usize = 32;

/// Runs the command.
pub(super) fn show(name: &str, table: &str, json: bool) -> Result<(), Failure> {
    let shards = all_shards(resolve(name)?)?;
    let (mut told, mut silent) = (Vec::new(), Vec::new());
    let answers = ask_all(&shards, &AdminCommand::Heat { table: table.to_owned() });
    for (shard, answer) in shards.iter().zip(answers) {
        match answer {
            Ok(AdminAnswer::Heat(heat)) => told.push((*shard, heat)),
            Ok(_) => silent.push(unexpected(*shard).message),
            Err(failure) => silent.push(failure.message),
        }
    }
    let heat = merge_reports(table, told);
    if heat.partitions.is_empty() {
        silent.push(format!("no reachable shard has a partition of table {table}"));
        return Err(Failure::new(Exit::Other, silent.join("\n")));
    }
    console::print_listing(json, &heat, || render(&heat));
    silent.iter().for_each(|message| console::note(message));
    Ok(())
}

fn halves(units: u64) -> String {
    format!("{}{}", units / 2, if units % 2 == 1 { ".5" } else { "" })
}

fn render(heat: &Heat) -> String {
    let indexes = heat.indexes.iter().map(|index| format!("\n{}", section("index", index)));
    section("table", heat) + &String::from_iter(indexes)
}

/// What the columns lack, if there is any of it.
pub(in crate::cli) fn searches_and_waits(
    search_bytes: u64,
    waited: u64,
) -> impl Iterator<Item = String> {
    let searches = (search_bytes > 0)
        .then(|| format!("vector searches read {:.1} MB", search_bytes as f64 / 1e6));
    let waits = (waited > 0).then(|| format!("{} waited for capacity", counted(waited, "request")));
    searches.into_iter().chain(waits)
}

/// One line per partition, hottest first, each followed by its throttling causes, hot keys and lock conflicts.
fn section(kind: &str, heat: &Heat) -> String {
    let sum = |of: fn(&PartitionHeat) -> u64| {
        heat.partitions.iter().map(|partition| of(&partition.heat)).sum::<u64>()
    };
    let mut text = format!(
        "{kind} {}: {}\nin the last second: {} read units, {} write units; {} reads and {} writes throttled",
        heat.table,
        heat.capacity,
        halves(sum(|heat| heat.read_half_units)),
        sum(|heat| heat.write_units),
        sum(|heat| heat.reads_throttled),
        sum(|heat| heat.writes_throttled),
    );
    let more = searches_and_waits(sum(|heat| heat.search_bytes), sum(|heat| heat.waited));
    text.extend(more.map(|words| format!("; {words}")));
    text.push_str(&format!(
        "\n\n{:<16} {:<21} {:>9} {:>9} {:>9}\n",
        "from", "leader", "reads", "writes", "throttled"
    ));
    for Partition { leader, heat } in heat.partitions.iter().take(SHOWN) {
        text.push_str(&format!(
            "{:<16} {:<21} {:>9} {:>9} {:>9}\n",
            if heat.first.is_empty() { "the first key" } else { &heat.first },
            leader.map_or_else(|| "none".to_owned(), |leader| leader.to_string()),
            halves(heat.read_half_units),
            heat.write_units,
            heat.reads_throttled + heat.writes_throttled,
        ));
        text.extend(
            searches_and_waits(heat.search_bytes, heat.waited).map(|words| format!("  {words}\n")),
        );
        for (cause, count) in &heat.causes {
            text.push_str(&format!("  {count} {cause}\n"));
        }
        let keys = heat.top_keys.iter().map(|(key, percent)| format!("{key} {percent} %"));
        let keys: Vec<String> = keys.collect();
        if !keys.is_empty() {
            text.push_str(&format!("  requests by key: {}\n", keys.join(", ")));
        }
        if heat.lock_conflicts > 0 {
            let most = heat.contended_key.as_ref().map(|key| format!(", most for key {key}"));
            let (count, most) = (heat.lock_conflicts, most.unwrap_or_default());
            text.push_str(&format!(
                "  {} with transactions' locks{most}\n",
                counted(count, "conflict")
            ));
        }
    }
    let more = heat.partitions.len().saturating_sub(SHOWN);
    if more > 0 {
        text.push_str(&format!("and {} with less load\n", counted(more, "partition")));
    }
    if !heat.splits.is_empty() {
        text.push_str("\nsplit decisions for hot partitions:\n");
    }
    for SplitNote { seconds_ago, group, words, .. } in &heat.splits {
        text.push_str(&format!("{seconds_ago:>5} s ago, group {group}: {words}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use forebay_core::admission::Capacity;
    use forebay_net::admin::TableHeat;

    use super::*;

    #[test]
    fn what_shards_answer_for_a_partition_adds_up_and_the_hottest_comes_first() {
        let at = |port| SocketAddr::from(([10, 0, 0, 1], port));
        let one = |group, leads, read_half_units| PartitionHeat {
            group,
            first: format!("{group}0"),
            leads,
            read_half_units,
            ..PartitionHeat::default()
        };
        let hot = PartitionHeat {
            writes_throttled: 3,
            causes: [("TableWriteProvisionedThroughputExceeded".to_owned(), 3)].into(),
            top_keys: vec![("\"ann\"".to_owned(), 80), ("\"bob\"".to_owned(), 7)],
            ..one(2, true, 4)
        };
        let capacity = Capacity::Provisioned { read_units: 9, write_units: 9 };
        let note = |seconds_ago, words: &str| SplitNote {
            seconds_ago,
            words: words.to_owned(),
            ..SplitNote::default()
        };
        let splits = vec![note(70, "divided")];
        let (table, partitions) = ("users".to_owned(), vec![one(1, true, 41), hot]);
        let first = TableHeat { table, capacity, partitions, splits, indexes: Vec::new() };
        let (partitions, splits) = (vec![one(1, false, 10)], vec![note(3, "one item has it")]);
        let second = TableHeat { partitions, splits, ..TableHeat::default() };
        let text = render(&merge_reports("users", vec![(at(1), first), (at(2), second)]));
        let lines: Vec<Vec<&str>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
        assert_eq!(lines[4], ["20", "10.0.0.1:1", "2", "0", "3"]);
        assert_eq!(lines[5], ["3", "TableWriteProvisionedThroughputExceeded"]);
        assert!(text.contains("\n  requests by key: \"ann\" 80 %, \"bob\" 7 %\n"), "{text}");
        assert_eq!(lines[7], ["10", "10.0.0.1:1", "25.5", "0", "0"]);
        assert!(text.contains("27.5 read units, 0 write units; 0 reads and 3 writes"), "{text}");
        let notes = "    3 s ago, group 0: one item has it\n   70 s ago, group 0: divided\n";
        assert!(text.ends_with(notes), "{text}");
    }

    #[test]
    fn an_index_shows_the_searches_and_waits_of_all_its_replicas() {
        let partitions =
            vec![PartitionHeat { search_bytes: 4_000_000, waited: 3, ..Default::default() }];
        let index = TableHeat { table: "similar".to_owned(), partitions, ..Default::default() };
        let report = (
            SocketAddr::from(([10, 0, 0, 1], 1)),
            TableHeat { indexes: vec![index], ..Default::default() },
        );
        let text = render(&merge_reports("docs", vec![report; 2]));
        let (_, index) = text.split_once("\nindex similar: ").unwrap();
        assert!(
            index.ends_with("  vector searches read 8.0 MB\n  6 requests waited for capacity\n"),
            "{text}"
        );
    }
}
