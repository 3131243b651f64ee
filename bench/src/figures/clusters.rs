//! Where the processes of the cluster measurements run.

use super::Figures;
use crate::fleet::Place;

impl Figures<'_> {
    /// As [`Figures::begin`], of processes that share all cores.
    pub(super) fn begin_cluster(&mut self, title: &str, explanation: &str) {
        let args = &self.args.bench;
        let places = match (args.server_core, args.client_core) {
            (None, None) => " No process is pinned to a core, including the load generator.",
            _ => "",
        };
        self.begin(title, &format!("{explanation}{places}"));
    }

    /// Where clusters run: on any core, unless one was asked for. A router, the nodes and the MemDS servers wait for
    /// each other, so one core for all would be what is measured.
    pub(super) fn cluster_place(&self) -> Place {
        Place { core: self.args.bench.server_core, ..self.args.bench.place() }
    }

    /// Words of a run or a load that say which data it is about; on any core, unless one was asked for.
    pub(super) fn cluster_data(&self, table: &str) -> String {
        let args = &self.args.bench;
        let core = args.client_core.map(|core| format!(" --core {core}")).unwrap_or_default();
        format!(
            "--table {table} --records {} --value-bytes {}{core}",
            args.records, args.value_bytes
        )
    }
}
