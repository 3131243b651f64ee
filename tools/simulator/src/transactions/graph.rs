//! The dependency graph of a history (Adya, "Weak Consistency", 1999). It has a cycle unless one serial order of the
//! operations explains all that they read and wrote, and respects real time.
//!
//! | edge from A to B | because |
//! |---|---|
//! | write-write | B replaced A's version of a key |
//! | write-read | B read A's version |
//! | read-overwrite | A read the version that B replaced |
//! | real time | A was answered before B began; for plain reads, which ignore locks, only within their key |

use std::collections::{BTreeMap, VecDeque};

/// An operation's index in its history.
pub(super) type Id = usize;

/// What an operation did, apart from its writes. Times only have to be in the right order.
#[derive(Clone, Debug, Default)]
pub(super) struct Operation {
    pub(super) began: u64,
    /// None unless it succeeded.
    pub(super) ended: Option<u64>,
    /// Each key with the writer of the item found, if any.
    pub(super) reads: Vec<(usize, Option<Id>)>,
    pub(super) is_plain_read: bool,
}

/// One write of a key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Version {
    pub(super) writer: Id,
    pub(super) is_deletion: bool,
}

/// Why one operation precedes another. All but the last name a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Edge {
    WriteWrite(usize),
    WriteRead(usize),
    ReadOverwrite(usize),
    RealTime,
}

/// What no serial order explains.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Anomaly {
    /// The operation has read a state that this key did not have meanwhile.
    Unwritten(Id, usize),
    /// Each operation with its edge to the next.
    Cycle(Vec<(Id, Edge)>),
}

/// Edges by their source. The nodes after the operations are moments, which keep the edges of real time few.
struct Graph(Vec<Vec<(usize, Edge)>>);

/// `versions` has each key's writes in their order. Before the first, the key is absent.
pub(super) fn check(operations: &[Operation], versions: &[Vec<Version>]) -> Result<(), Anomaly> {
    let mut graph = Graph(vec![Vec::new(); operations.len()]);
    // The operations that real time orders: by key, and for None among all keys.
    let mut scopes: BTreeMap<Option<usize>, Vec<Id>> = BTreeMap::new();
    for (key, versions) in versions.iter().enumerate() {
        scopes.insert(Some(key), versions.iter().map(|it| it.writer).collect());
        for pair in versions.windows(2) {
            graph.add(pair[0].writer, pair[1].writer, Edge::WriteWrite(key));
        }
    }
    for (id, operation) in operations.iter().enumerate() {
        scopes.entry(None).or_default().extend((!operation.is_plain_read).then_some(id));
        for &(key, found) in &operation.reads {
            let versions = &versions[key];
            let (first, last) = states_read(operations, operation, versions, found)
                .ok_or(Anomaly::Unwritten(id, key))?;
            if let Some(version) = versions[..first].last() {
                graph.add(version.writer, id, Edge::WriteRead(key));
            }
            if let Some(next) = versions.get(last) {
                graph.add(id, next.writer, Edge::ReadOverwrite(key));
            }
            scopes.entry(Some(key)).or_default().push(id);
        }
    }
    scopes.values().for_each(|scope| graph.add_real_time(operations, scope));
    let Some(node) = graph.node_on_cycle() else { return Ok(()) };
    let mut cycle = graph.shortest_cycle(node);
    cycle.retain(|(node, _)| *node < operations.len());
    Err(Anomaly::Cycle(cycle))
}

/// The first and the last state that a read may have seen, as numbers of versions. They differ only for an absent
/// item, which does not name its writer.
fn states_read(
    operations: &[Operation],
    reader: &Operation,
    versions: &[Version],
    found: Option<Id>,
) -> Option<(usize, usize)> {
    if let Some(writer) = found {
        let at = versions.iter().position(|it| it.writer == writer && !it.is_deletion)?;
        return Some((at + 1, at + 1));
    }
    let precedes = |a: &Operation, b: &Operation| a.ended.is_some_and(|ended| ended < b.began);
    let mut states = (0..=versions.len()).filter(|state| {
        let (last, next) = (versions[..*state].last(), versions.get(*state));
        last.is_none_or(|it| it.is_deletion && !precedes(reader, &operations[it.writer]))
            && next.is_none_or(|it| !precedes(&operations[it.writer], reader))
    });
    let first = states.next()?;
    Some((first, states.next_back().unwrap_or(first)))
}

impl Graph {
    fn add(&mut self, from: usize, to: usize, edge: Edge) {
        if from != to {
            self.0[from].push((to, edge));
        }
    }

    /// Adds a chain of moments, one for each answer in the scope.
    fn add_real_time(&mut self, operations: &[Operation], scope: &[Id]) {
        let mut answers: Vec<_> =
            scope.iter().filter_map(|id| Some((operations[*id].ended?, *id))).collect();
        answers.sort_unstable();
        let first = self.0.len();
        self.0.resize(first + answers.len(), Vec::new());
        for (moment, (_, id)) in (first..).zip(&answers) {
            self.add(*id, moment, Edge::RealTime);
            self.add(first.max(moment - 1), moment, Edge::RealTime);
        }
        for id in scope {
            let earlier = answers.partition_point(|(ended, _)| *ended < operations[*id].began);
            if earlier > 0 {
                self.add(first + earlier - 1, *id, Edge::RealTime);
            }
        }
    }

    /// A depth-first search.
    fn node_on_cycle(&self) -> Option<usize> {
        let (mut is_on_path, mut edges_taken) = (vec![false; self.0.len()], vec![0; self.0.len()]);
        let mut stack: Vec<usize> = (0..self.0.len()).collect();
        while let Some(&node) = stack.last() {
            let edge = self.0[node].get(edges_taken[node]);
            is_on_path[node] = edge.is_some();
            edges_taken[node] += 1;
            match edge {
                Some(&(next, _)) if is_on_path[next] => return Some(next),
                Some(&(next, _)) => stack.push(next),
                None => _ = stack.pop(),
            }
        }
        None
    }

    /// A breadth-first search from a node on a cycle.
    fn shortest_cycle(&self, start: usize) -> Vec<(usize, Edge)> {
        let (mut reached_by, mut queue) = (BTreeMap::new(), VecDeque::from([start]));
        while let Some(node) = queue.pop_front() {
            for &(next, edge) in &self.0[node] {
                reached_by.entry(next).or_insert_with(|| {
                    queue.push_back(next);
                    (node, edge)
                });
            }
        }
        let before = |(node, _): &(usize, Edge)| (*node != start).then(|| reached_by[node]);
        let mut cycle: Vec<_> = std::iter::successors(Some(reached_by[&start]), before).collect();
        cycle.reverse();
        cycle
    }
}

#[cfg(test)]
mod tests {
    use super::Edge::{ReadOverwrite, RealTime, WriteRead, WriteWrite};
    use super::*;

    const X: usize = 0;
    const Y: usize = 1;

    fn transaction(began: u64, ended: u64, reads: &[(usize, Option<Id>)]) -> Operation {
        Operation { began, ended: Some(ended), reads: reads.to_vec(), is_plain_read: false }
    }

    fn plain_read(began: u64, key: usize, found: Option<Id>) -> Operation {
        Operation { is_plain_read: true, ..transaction(began, began + 1, &[(key, found)]) }
    }

    fn puts(writers: &[Id]) -> Vec<Version> {
        writers.iter().map(|&writer| Version { writer, is_deletion: false }).collect()
    }

    /// The cycle, from its lowest operation on; empty if there is none.
    fn cycle(operations: &[Operation], x: &[Id], y: &[Id]) -> Vec<(Id, Edge)> {
        let mut cycle = match check(operations, &[puts(x), puts(y)]) {
            Ok(()) => return Vec::new(),
            Err(Anomaly::Cycle(cycle)) => cycle,
            Err(other) => panic!("{other:?}"),
        };
        let lowest = (0..cycle.len()).min_by_key(|at| cycle[*at].0).unwrap();
        cycle.rotate_left(lowest);
        cycle
    }

    #[test]
    fn concurrent_writers_must_have_one_order_on_all_keys() {
        let both = [transaction(0, 9, &[]), transaction(0, 9, &[])];
        assert_eq!(cycle(&both, &[1, 0], &[1, 0]), []);
        assert_eq!(cycle(&both, &[0, 1], &[1, 0]), [(0, WriteWrite(X)), (1, WriteWrite(Y))]);
    }

    #[test]
    fn write_skew_and_a_lost_update_are_cycles() {
        let skew = [transaction(0, 9, &[(Y, None)]), transaction(0, 9, &[(X, None)])];
        assert_eq!(cycle(&skew, &[0], &[1]), [(0, ReadOverwrite(Y)), (1, ReadOverwrite(X))]);
        let lost = [transaction(0, 9, &[(X, None)]), transaction(0, 9, &[(X, None)])];
        assert_eq!(cycle(&lost, &[0, 1], &[]), [(0, WriteWrite(X)), (1, ReadOverwrite(X))]);
    }

    #[test]
    fn a_transactional_read_sees_all_of_a_write_or_none() {
        let history = |y| [transaction(0, 9, &[]), transaction(1, 2, &[(X, Some(0)), (Y, y)])];
        assert_eq!(cycle(&history(Some(0)), &[0], &[0]), []);
        assert_eq!(cycle(&history(None), &[0], &[0]), [(0, WriteRead(X)), (1, ReadOverwrite(Y))]);
    }

    #[test]
    fn real_time_orders_plain_reads_only_within_their_key() {
        let (write, new) = (transaction(0, 9, &[]), plain_read(1, X, Some(0)));
        assert_eq!(cycle(&[write.clone(), new.clone(), plain_read(3, Y, None)], &[0], &[0]), []);
        assert_eq!(
            cycle(&[write.clone(), new, plain_read(3, X, None)], &[0], &[0]),
            [(0, WriteRead(X)), (1, RealTime), (2, ReadOverwrite(X))]
        );
        let reads = [transaction(1, 2, &[(X, Some(0))]), transaction(3, 4, &[(Y, None)])];
        assert_eq!(cycle(&[&[write], &reads[..]].concat(), &[0], &[0]).len(), 3);
    }

    #[test]
    fn a_write_is_visible_after_its_answer_but_an_unanswered_one_may_come_late() {
        let mut history =
            [transaction(0, 1, &[]), transaction(2, 3, &[]), plain_read(4, X, Some(0))];
        assert_eq!(cycle(&history, &[0, 1], &[]), [(1, RealTime), (2, ReadOverwrite(X))]);
        history[1].ended = None;
        assert_eq!(cycle(&history, &[0, 1], &[]), []);
    }

    #[test]
    fn a_read_finds_only_a_state_that_its_key_had_meanwhile() {
        let versions = [vec![puts(&[0])[0], Version { writer: 1, is_deletion: true }]];
        let read = |began, found| {
            let writes = [transaction(2, 3, &[]), transaction(6, 7, &[])];
            check(&[&writes[..], &[plain_read(began, X, found)]].concat(), &versions)
        };
        assert_eq!([read(0, None), read(4, Some(0)), read(8, None)], [Ok(()), Ok(()), Ok(())]);
        assert_eq!(read(4, None), Err(Anomaly::Unwritten(2, X)));
        assert_eq!(read(8, Some(1)), Err(Anomaly::Unwritten(2, X)));
    }
}
