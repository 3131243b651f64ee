//! Lists a cluster's key ranges without a quorum.

use std::net::SocketAddr;
use std::rc::Rc;

use forebay_core::plural::counted;
use forebay_recovery::Unserved;
use forebay_services::host::{block_on, runtime};

use super::describe;
use super::transport::{Identity, Nodes};

/// As far as the node at `address` reaches. A standalone node needs no quorum, so its list is empty.
pub fn unserved(address: SocketAddr) -> Result<Vec<Unserved>, String> {
    let node = describe(address).map_err(|it| it.message)?;
    let Some(list) = node.topology else { return Ok(Vec::new()) };
    let survey = async {
        let transport = Rc::new(Nodes::named(Vec::new(), Identity::Process));
        forebay_recovery::unserved(transport, runtime(), list, &node.missed).await
    };
    block_on(survey).map_err(|it| it.to_string())?.map_err(|it| it.to_string())
}

/// A summary with advice, and one line for each range. It is empty if there is none.
pub fn render(unserved: &Result<Vec<Unserved>, String>) -> String {
    match unserved {
        Ok(ranges) if ranges.is_empty() => String::new(),
        Ok(ranges) => format!(
            "There is no quorum for {}. Start the nodes that are down, and mount missing drives. If they are lost \
             for good, run `forebay admin recover`.\n{}",
            counted(ranges.len(), "partition"),
            String::from_iter(ranges.iter().map(|it| format!("  {it}\n")))
        ),
        Err(why) => format!("The partitions' quorums could not be checked: {why}\n"),
    }
}
