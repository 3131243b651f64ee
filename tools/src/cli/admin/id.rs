//! `admin id`: the id for the configuration of clients and separate roles.

use forebay_core::identity::Affiliation;
use forebay_server::admin_client::{identify, resolve};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

pub(super) fn show(server: &str, json: bool) -> Result<(), Failure> {
    let problem = match identify(resolve(server)?)? {
        Affiliation::Cluster(identity) => {
            console::print_listing(json, &identity, || format!("{}\n", identity.id));
            return Ok(());
        }
        Affiliation::Unjoined => {
            "has no cluster yet; a node needs `forebay admin init` or `join`, and other servers log why"
        }
        Affiliation::Anonymous => "runs a release older than 0.5.0; upgrade it first",
    };
    Err(Failure::new(Exit::Usage, format!("{server} {problem}")))
}
