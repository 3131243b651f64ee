//! An upload to a directory writes `NAME#1` and renames it. A kill leaves that file, and no listing shows it.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::Bucket;

impl Bucket {
    /// Deletes the staging files below `folder` that are at least so old, as far as it can. It blocks the thread.
    pub fn delete_staging_files(&self, folder: &str, age_min: Duration) {
        if let Some(directory) = &self.directory {
            delete_below(&directory.join(folder.trim_start_matches('/')), age_min);
        }
    }
}

/// Returns whether it has deleted anything.
fn delete_below(directory: &Path, age_min: Duration) -> bool {
    let mut has_deleted = false;
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let (path, name) = (entry.path(), entry.file_name());
        let number = || name.to_str()?.split_once('#')?.1.parse::<u64>().ok();
        let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        has_deleted |= match entry.file_type().is_ok_and(|it| it.is_dir()) {
            true => delete_below(&path, age_min) && fs::remove_dir(&path).is_ok(),
            false => number().is_some() && age() >= Some(age_min) && fs::remove_file(&path).is_ok(),
        };
    }
    has_deleted
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Location;

    #[test]
    fn only_old_staging_files_of_the_folder_go_with_their_empty_directories() {
        let root = tempfile::tempdir().unwrap();
        let paths = ["own/a/b/old#1", "own/c/old#2", "own/c/old", "own/c/new#1", "other/old#1"]
            .map(|it| root.path().join(it));
        for (at, path) in paths.iter().enumerate() {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let file = fs::File::create(path).unwrap();
            if at != 3 {
                file.set_modified(std::time::UNIX_EPOCH).unwrap();
            }
        }
        let bucket = Bucket::open(&Location::new(root.path().to_str().unwrap())).unwrap();
        bucket.delete_staging_files("own", Duration::from_secs(3600));
        assert_eq!(paths.map(|it| it.exists()), [false, false, true, true, true]);
        assert!(!root.path().join("own/a").exists());
    }
}
