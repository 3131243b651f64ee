//! Chooses between io_uring and the portable driver.

use std::path::Path;

use forebay_net::ring;
use forebay_server::exit::{Exit, Failure};
use forebay_storage::directory::direct_io_obstacle;
use forebay_storage::portable;

/// Overrides the choice. It is no option, so that benchmarks can set it for older binaries too.
const VARIABLE: &str = "FOREBAY_DRIVER";

/// Selects the portable driver if the kernel or the file system of `data` requires it.
pub(super) fn choose(data: &Path) -> Result<(), Failure> {
    let reasons = match &*std::env::var_os(VARIABLE).unwrap_or_default().to_string_lossy() {
        "io_uring" => return Ok(()),
        "portable" => vec![format!("{VARIABLE} asks for it")],
        "" => {
            let kernel = ring::check().err().and_then(|error| error.obstacle());
            kernel.into_iter().chain(direct_io_obstacle(data)).collect()
        }
        other => {
            let message = format!("{VARIABLE}={other}: the value must be io_uring or portable");
            return Err(Failure::new(Exit::Usage, message));
        }
    };
    portable::allow();
    if !reasons.is_empty() {
        portable::use_page_cache();
        portable::fall_back(reasons.join(", and "));
    }
    Ok(())
}
