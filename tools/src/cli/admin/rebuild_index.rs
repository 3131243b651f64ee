//! `admin rebuild-index`: asks for a new backfill of a table's indexes.

use std::net::SocketAddr;

use forebay_archive::Definition;
use forebay_core::message::{CatalogRequest, ChangeRequest};
use forebay_server::admin_client::{Cluster, Connection, Rejection, describe, resolve, unexpected};
use forebay_server::console;
use forebay_server::exit::Failure;
use forebay_services::{Reply, Request};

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
    let mut connection = Connection::open(leader)?;
    let definition = match connection.call(Request::Settings(name))? {
        Reply::Settings(item) => Definition::from_bytes(&item),
        _ => None,
    };
    let table = definition.ok_or_else(|| Rejection::permanent(unexpected(leader)))?.record.id.0;
    let rebuild = CatalogRequest::Rebuild { table, index: index.map(str::to_owned) };
    connection.call(Request::Change(&ChangeRequest::Catalog(rebuild))).map(drop)
}
