//! `generate drop-in`: lets `forebay.service` use the directories that its configuration names.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use forebay_server::config;
use forebay_server::exit::{Exit, Failure, of_file};

/// The unit itself gives access to it, and waits for its mount.
const STATE_DIRECTORY: &str = "/var/lib/forebay";
/// The settings that open the places which `ProtectSystem=full` and the unit still close.
const OPENERS: [(&[&str], &str); 3] = [
    (&["/usr", "/etc", "/boot"], "ProtectSystem=no\n"),
    (&["/home", "/root"], "ProtectHome=no\n"),
    (&["/tmp", "/var/tmp"], "PrivateTmp=no\n"),
];

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The node's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/forebay/forebay.toml")]
    config: PathBuf,
    /// The file to write
    // It sorts after the override.conf of `systemctl edit`, whose ReadWritePaths= it clears.
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/etc/systemd/system/forebay.service.d/paths.conf"
    )]
    out: PathBuf,
}

/// Writes the file, and returns what remains to do.
pub(super) fn write(Args { config, out }: &Args) -> Result<String, Failure> {
    let file = config::read(config)?;
    let urls = file.archive.settings.iter().map(|it| &it.url).chain(&file.archive.allowed_buckets);
    let buckets = urls
        .map(|it| PathBuf::from(it.trim_start_matches("file://")))
        .filter(|it| it.is_absolute());
    let mut paths = file.node.data_dirs();
    paths.extend(buckets.chain(file.node.scratch_dir.filter(|it| it != Path::new("/var/tmp"))));
    if let Some(path) = paths.iter().find(|it| it.is_relative()) {
        let message = format!(
            "{}: a service needs an absolute path for {}",
            config.display(),
            path.display()
        );
        return Err(Failure::new(Exit::Usage, message));
    }
    // A link can lead to another drive.
    paths.extend(paths.clone().iter().flat_map(fs::canonicalize));
    let text = text(&paths);
    if fs::read_to_string(out).is_ok_and(|it| it == text) {
        return Ok(format!("{} is up to date.\n", out.display()));
    }
    out.parent()
        .map_or(Ok(()), fs::create_dir_all)
        .and_then(|()| fs::write(out, text))
        .map_err(of_file(out))?;
    Ok(format!(
        "Wrote {}. Run `systemctl daemon-reload`, and then start or restart the node.\n",
        out.display()
    ))
}

fn text(paths: &[PathBuf]) -> String {
    // Any of them may be a mount point. systemd ignores the others.
    let places = paths.iter().flat_map(|it| it.ancestors()).filter(|it| it.parent().is_some());
    let mut text =
        "# From `forebay generate drop-in`. Run it again when the node's directories change.\n\
                    [Unit]\n\
                    # The node waits for late drives, and starts without failed ones.\n"
            .to_owned();
    text.extend(BTreeSet::from_iter(places.map(|it| format!("After={}\n", mount_unit(it)))));
    if paths.iter().any(|it| it != Path::new(STATE_DIRECTORY)) {
        text += "\n[Service]\n\
                 # ReadWritePaths= would fail the start on a failed drive, and keep its file system in use.\n\
                 ReadWritePaths=\n\
                 ProtectSystem=full\n";
        let is_used = |place: &&str| paths.iter().any(|it| it.starts_with(place));
        text.extend(OPENERS.iter().filter(|it| it.0.iter().any(is_used)).map(|it| it.1));
    }
    text
}

/// As `systemd-escape --path --suffix=mount` names it.
fn mount_unit(path: &Path) -> String {
    let relative = PathBuf::from_iter(path.components().skip(1));
    let escape = |(at, &byte): (usize, &u8)| match byte {
        b'/' => "-".to_owned(),
        b'.' if at > 0 => ".".to_owned(),
        _ if byte.is_ascii_alphanumeric() || b"_:".contains(&byte) => char::from(byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    String::from_iter(relative.as_os_str().as_bytes().iter().enumerate().map(escape)) + ".mount"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_follows_every_mount_and_opens_only_what_is_used() {
        let settings = |paths: &[&str]| {
            let text = text(&Vec::from_iter(paths.iter().map(PathBuf::from)));
            Vec::from_iter(text.lines().filter(|it| !it.starts_with('#') && it.contains('=')))
                .join(" ")
        };
        assert_eq!(
            settings(&["/mnt//a-1 %/", "/home"]),
            r"After=home.mount After=mnt-a\x2d1\x20\x25.mount After=mnt.mount ReadWritePaths= ProtectSystem=full ProtectHome=no"
        );
        assert!(!settings(&[STATE_DIRECTORY]).contains("Protect"));
    }
}
