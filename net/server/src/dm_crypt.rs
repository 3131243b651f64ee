//! Finds out from sysfs whether a directory is on dm-crypt.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// How cryptsetup's UUIDs begin. Those of dm-verity and dm-integrity begin with `CRYPT-` too.
const ENCRYPTING: [&str; 3] = ["CRYPT-LUKS1-", "CRYPT-LUKS2-", "CRYPT-PLAIN-"];

/// Whether the directory is on dm-crypt, or will be once it is created. `root` is where the system's files are.
pub fn holds(dir: &Path, root: &Path) -> bool {
    let absolute = std::path::absolute(dir).unwrap_or_default();
    let Some(found) = absolute.ancestors().find_map(|it| it.metadata().ok()) else { return false };
    is_encrypted(&root.join(device_path(found.dev())))
}

fn device_path(device: u64) -> String {
    format!("sys/dev/block/{}:{}", libc::major(device), libc::minor(device))
}

/// Whether every path from this block device to a drive passes through dm-crypt, as with LVM or RAID on LUKS.
fn is_encrypted(device: &Path) -> bool {
    if device.join("partition").exists() {
        return is_encrypted(&device.join(".."));
    }
    let uuid = fs::read_to_string(device.join("dm/uuid")).unwrap_or_default();
    let mut below = fs::read_dir(device.join("slaves")).into_iter().flatten().peekable();
    ENCRYPTING.iter().any(|prefix| uuid.starts_with(prefix))
        || below.peek().is_some() && below.all(|it| it.is_ok_and(|it| is_encrypted(&it.path())))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_stack_of_devices_is_encrypted_only_if_every_path_to_a_drive_is() {
        let dir = tempfile::tempdir().unwrap();
        let (root, data) = (dir.path(), dir.path().join("not/created"));
        let (devices, link) =
            (root.join("sys/devices"), root.join(device_path(root.metadata().unwrap().dev())));
        fs::create_dir_all(link.parent().unwrap()).unwrap();
        assert!(!holds(&data, root), "a file system without a block device");
        for (name, uuid, slaves, expected) in [
            ("sda", "", "", false),
            ("sda/sda1", "", "", false),
            ("dm-0", "CRYPT-LUKS2-0f3a-data", "sda/sda1", true),
            ("dm-1", "CRYPT-PLAIN-data", "sda", true),
            ("dm-2", "CRYPT-INTEGRITY-data", "sda", false),
            ("dm-3", "LVM-x", "dm-0", true),
            ("dm-4", "LVM-y", "dm-0 sda/sda1", false),
            ("md0", "", "dm-1 dm-3", true),
            ("md0/md0p1", "", "", true),
        ] {
            let device = devices.join(name);
            fs::create_dir_all(device.join("slaves")).unwrap();
            if name.contains('/') {
                fs::write(device.join("partition"), "1\n").unwrap();
            } else if !uuid.is_empty() {
                fs::create_dir(device.join("dm")).unwrap();
                fs::write(device.join("dm/uuid"), uuid).unwrap();
            }
            for slave in slaves.split_whitespace().map(|it| devices.join(it)) {
                symlink(&slave, device.join("slaves").join(slave.file_name().unwrap())).unwrap();
            }
            symlink(&device, &link).unwrap();
            assert_eq!(holds(&data, root), expected, "{name}");
            fs::remove_file(&link).unwrap();
        }
    }
}
