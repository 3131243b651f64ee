//! `admin rebuild-index`: asks for a new backfill of a table's indexes.

use std::net::SocketAddr;

use forebay_core::item::ItemRef;
use forebay_core::message::{
    ArchivedSettingsReply, CatalogRequest, ChangeRequest, DescribeSettingsRequest, Kind,
};
use forebay_core::table::TableRecord;
use forebay_net::frame::{self, SendBuf};
use rkyv::rancor;

use crate::common::admin_client::{Cluster, Connection, Rejection, describe, resolve};
use crate::common::console;
use crate::common::exit::Failure;

pub(super) fn run(node: &str, table: &str, index: Option<&str>) -> Result<(), Failure> {
    let node = resolve(node)?;
    let cluster = Cluster::around(node, describe(node)?.topology.as_ref());
    cluster.with_leader(|leader| rebuild(leader, table, index))?;
    let which = index.map_or_else(|| "every index".to_owned(), |name| format!("index {name}"));
    console::print(&format!(
        "rebuilding {which} of table {table} in the background; it serves reads meanwhile\n"
    ));
    Ok(())
}

fn rebuild(leader: SocketAddr, name: &str, index: Option<&str>) -> Result<(), Rejection> {
    let (mut connection, mut request) = (Connection::open(leader)?, SendBuf::new());
    frame::append(&mut request, 1, &DescribeSettingsRequest { name });
    let table = connection.request(&request, Kind::SettingsReply, |payload| {
        let reply = rkyv::access::<ArchivedSettingsReply<'_>, rancor::Failure>(payload).ok()?;
        Some(TableRecord::from_item(ItemRef::validate(&reply.table).ok()?).ok()?.id.0)
    })??;
    let rebuild = CatalogRequest::Rebuild { table, index: index.map(str::to_owned) };
    let mut request = SendBuf::new();
    frame::append(&mut request, 2, &ChangeRequest::Catalog(rebuild));
    connection.request(&request, Kind::ChangeReply, |_| Some(()))?
}
