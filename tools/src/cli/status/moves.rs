//! Formats replica moves, leader transfers and drains, as the system group's leader reports them.

use forebay_core::size::{ByteSize, duration};
use forebay_net::admin::{DrainStatus, MaintenanceStatus, MoveStatus, MovesStatus};

use super::table::block;

/// Appends the totals, the moves in progress, the nodes that are draining or in maintenance, and the warnings.
pub(crate) fn render_moves(text: &mut String, moves: &MovesStatus) {
    let size = |bytes: u64| ByteSize(bytes).to_string();
    let MovesStatus { members_moved, bytes_moved, leads_moved, moving, .. } = moves;
    let moved = [members_moved.to_string(), size(*bytes_moved), leads_moved.to_string()];
    let row = moved.into_iter().chain([moving.to_string()]).collect();
    let header = ["replicas moved", "bytes", "leader transfers", "moves in progress"];
    block(text, "moves since this shard became the system group's leader", &header, vec![row]);
    let in_progress = |one: &MoveStatus| {
        vec![
            one.group.to_string(),
            one.table.clone().unwrap_or_else(|| "-".to_owned()),
            one.from.clone().unwrap_or_else(|| "-".to_owned()),
            one.to.clone(),
            size(one.bytes),
            duration(one.seconds as f64),
            one.copy.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string),
        ]
    };
    let header = ["group", "table", "from", "to", "bytes", "for", "progress"];
    block(text, "moves in progress", &header, moves.moves.iter().map(in_progress).collect());
    let drain = |one: &DrainStatus| {
        let refused = one.refused.clone().unwrap_or_else(|| "-".to_owned());
        let node = match one.keeps_shards {
            Some(keeps) => format!("{}, from shard {keeps}", one.node),
            None => one.node.clone(),
        };
        vec![node, one.members.to_string(), size(one.bytes), refused]
    };
    let header = ["node", "replicas left", "bytes", "blocked by"];
    block(text, "draining nodes", &header, moves.drains.iter().map(drain).collect());
    let row = |one: &MaintenanceStatus| vec![one.node.clone(), duration(one.seconds_left as f64)];
    let rows = moves.maintenance.iter().map(row).collect();
    block(text, "nodes in maintenance", &["node", "time left"], rows);
    let warnings = moves.warnings();
    if !warnings.is_empty() {
        text.push('\n');
        text.extend(warnings.iter().map(|warning| format!("WARNING   {warning}\n")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_moves_is_shown_and_what_does_not_is_left_out() {
        let mut text = String::new();
        render_moves(&mut text, &MovesStatus { members_moved: 7, ..MovesStatus::default() });
        assert!(text.contains("replicas moved") && !text.contains("draining nodes"), "{text}");
        let refused = Some("no room".to_owned());
        let drain =
            DrainStatus { node: "10.0.0.1:4700".to_owned(), refused, ..DrainStatus::default() };
        render_moves(&mut text, &MovesStatus { drains: vec![drain], ..MovesStatus::default() });
        assert!(text.contains("draining nodes") && text.contains("no room"), "{text}");
    }
}
