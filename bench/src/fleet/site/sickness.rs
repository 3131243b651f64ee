//! Faults that leave one node of a site half broken.

use rand::Rng;

use super::{Site, system};
use crate::error::BenchError;

/// The largest packet that passes a faulty network.
const PASSING_BYTES: u32 = 1300;

/// What is wrong with a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Sickness {
    /// It has lost power
    Dead,
    /// Its process is stopped with SIGSTOP
    Paused,
    /// Another file takes all free space on its disk
    Full,
    /// Its drive completes no read and no write
    Hung,
    /// Its large packets do not reach the other nodes
    LargeOut,
    /// The other nodes' large packets do not reach it
    LargeIn,
}

impl Site {
    /// Begins the fault. Operators' commands go to other nodes from now on.
    pub(crate) fn sicken(
        &mut self,
        node: usize,
        sickness: Sickness,
        rng: &mut impl Rng,
    ) -> Result<(), BenchError> {
        self.sick = Some(node);
        let server = &self.servers[node];
        let process = server.node.process.as_ref().expect("it runs");
        match sickness {
            Sickness::Dead => _ = self.power_off(&[node], rng)?,
            Sickness::Paused => process.signal("STOP"),
            Sickness::Full => {
                // Only the node's mount namespace has the file system. ext4 keeps what the failing call has allocated.
                let filler =
                    format!("/proc/{}/root{}/disk/filler", process.pid(), server.dir.display());
                let script = r#"LC_ALL=C fallocate -l 1T "$1" 2>&1 | grep -q 'No space left'"#;
                system("sh", ["-c", script, "sh", &filler])?;
            }
            Sickness::Hung => server.drives.iter().for_each(|it| it.set_hung(true)),
            Sickness::LargeOut => self.drop_large(&[node], |other| other != node)?,
            Sickness::LargeIn => {
                let others = Vec::from_iter((0..self.servers.len()).filter(|it| *it != node));
                self.drop_large(&others, |other| other == node)?;
            }
        }
        Ok(())
    }

    /// At the receivers, because a sender's kernel would notice that its own firewall drops a packet.
    fn drop_large(
        &self,
        senders: &[usize],
        receives: impl Fn(usize) -> bool,
    ) -> Result<(), BenchError> {
        let senders = Vec::from_iter(senders.iter().map(|&it| self.servers[it].port.address()));
        let mut receivers = self.servers.iter().enumerate().filter(|(node, _)| receives(*node));
        receivers.try_for_each(|(_, server)| server.port.drop_above(PASSING_BYTES, &senders))
    }
}

impl Drop for Site {
    /// A process that waits for its drive cannot be killed.
    fn drop(&mut self) {
        self.servers.iter().flat_map(|it| &it.drives).for_each(|it| it.set_hung(false));
    }
}
