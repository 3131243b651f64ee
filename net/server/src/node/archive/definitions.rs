//! Keeps the node's [copy of the tables' definitions](Definitions) current, for `forebay recover`.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use forebay_net::admin::{ArchiveCommand, ArchiveState, Generation};
use forebay_net::definitions::Definitions;
use forebay_net::metrics::ShardMetrics;
use forebay_net::node::Node;
use forebay_storage::directory::DataDirectory;

use crate::admin_client::{Connection, Rejection};

/// A backfill changes its table's definition many times a second.
const PAUSE: Duration = Duration::from_secs(2);

/// Fetches the tables' definitions, and stores them in the data directory.
pub(super) struct Keeper {
    /// Weak, because the directory's lock must end with its node.
    directory: Weak<DataDirectory>,
    /// `admin recover` reads the definitions from there.
    first_shard: Arc<ShardMetrics>,
    /// As in the file.
    kept: Definitions,
    generation: Generation,
    due: Instant,
    has_failed: bool,
}

impl Keeper {
    pub(super) fn new(node: &Node) -> Keeper {
        let (directory, first_shard) =
            (Arc::downgrade(node.directory()), node.metrics().swap_remove(0));
        first_shard.publish_definitions(Definitions::read(node.directory().path()));
        let (kept, generation, has_failed) = Default::default();
        Keeper { directory, first_shard, kept, generation, due: Instant::now(), has_failed }
    }

    /// Fetches what has changed by the leader's `state`, and replaces the file.
    pub(super) fn update(
        &mut self,
        leader: &mut Connection,
        state: &ArchiveState,
    ) -> Result<(), Rejection> {
        let is_news =
            |it: &Generation| *it != self.generation || state.archive != self.kept.archive;
        let Some(generation) =
            state.generation.filter(|it| is_news(it) && Instant::now() >= self.due)
        else {
            return Ok(());
        };
        let (mut next, mut after) =
            (Definitions { archive: state.archive.clone(), ..Definitions::default() }, 0);
        loop {
            let page = leader
                .ask_archive(ArchiveCommand::Definitions { known: self.generation, after })?
                .definitions;
            let Some((last, _)) = page.last() else { break };
            after = *last;
            for (id, item) in page {
                next.tables.extend(
                    item.or_else(|| self.kept.tables.get(&id).cloned()).map(|item| (id, item)),
                );
            }
        }
        let Some(directory) = self.directory.upgrade() else { return Ok(()) };
        self.first_shard.publish_definitions(next.clone());
        let written = if next == self.kept { Ok(()) } else { next.write(&directory) };
        match &written {
            Ok(()) => (self.kept, self.generation) = (next, generation),
            Err(_) if self.has_failed => {}
            Err(error) => {
                tracing::warn!("cannot save the tables' definitions for `forebay recover`: {error}")
            }
        }
        (self.due, self.has_failed) = (Instant::now() + PAUSE, written.is_err());
        Ok(())
    }
}
