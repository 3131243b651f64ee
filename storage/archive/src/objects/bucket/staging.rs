//! An upload to a directory writes `NAME#1` and renames it. A kill leaves that file, and no listing shows it.
//!
//! `object_store` writes such a file at once, so this module writes the large ones itself, in [slices](crate::writeback).

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use object_store::local::LocalFileSystem;
use object_store::{ObjectStoreExt as _, PutPayload};
use tokio::runtime::Handle;

use super::{Bucket, ObjectError, failure};
use crate::writeback::{SLICE_BYTES, SlicedFile};

impl Bucket {
    /// Stores an object durably, and replaces any of that name.
    pub(super) async fn store(
        &self,
        key: &object_store::path::Path,
        payload: PutPayload,
    ) -> Result<(), ObjectError> {
        let is_large = payload.content_length() > SLICE_BYTES;
        let (Some(root), true, Ok(runtime)) = (&self.directory, is_large, Handle::try_current())
        else {
            return self.store.put(key, payload).await.map(drop).map_err(failure);
        };
        let (root, key) = (root.clone(), key.clone());
        let write = move || {
            let store = LocalFileSystem::new_with_prefix(&root).map_err(failure)?;
            let path = store.path_to_filesystem(&key).map_err(failure)?;
            write_large(&path, key.parts().count(), &payload).map_err(|error| {
                ObjectError::Unavailable(format!("cannot write {}: {error}", path.display()))
            })
        };
        let ended = runtime.spawn_blocking(write).await;
        ended.map_err(|error| ObjectError::Unavailable(error.to_string()))?
    }

    /// Deletes the staging files below `folder` that are at least so old, as far as it can. It blocks the thread.
    pub fn delete_staging_files(&self, folder: &str, age_min: Duration) {
        if let Some(directory) = &self.directory {
            delete_below(&directory.join(folder.trim_start_matches('/')), age_min);
        }
    }
}

/// `depth` directories above `path` are the bucket's, and may be new.
fn write_large(path: &Path, depth: usize, payload: &PutPayload) -> io::Result<()> {
    let (mut file, staged) = create_staging_file(path)?;
    let written = payload.iter().try_for_each(|bytes| file.write_all(bytes));
    let renamed = written.and_then(|()| file.finish()).and_then(|()| fs::rename(&staged, path));
    renamed.inspect_err(|_| _ = fs::remove_file(&staged))?;
    path.ancestors().skip(1).take(depth).try_for_each(|it| File::open(it)?.sync_all())
}

fn create_staging_file(path: &Path) -> io::Result<(SlicedFile, PathBuf)> {
    let mut number = 1;
    loop {
        let mut staged = path.as_os_str().to_owned();
        staged.push(format!("#{number}"));
        match (File::create_new(&staged), path.parent()) {
            (Ok(file), _) => return Ok((file.into(), staged.into())),
            (Err(error), _) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            // A deletion may remove the new directory again, so this can repeat.
            (Err(error), Some(parent)) if error.kind() == ErrorKind::NotFound => {
                fs::create_dir_all(parent)?;
            }
            (Err(error), _) => return Err(error),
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
    use crate::{Location, Objects as _};

    #[test]
    fn a_large_object_is_stored_under_the_same_name_as_a_small_one_and_leaves_no_staging_file() {
        let root = tempfile::tempdir().unwrap();
        let bucket = Bucket::open(&Location::new(root.path().to_str().unwrap())).unwrap();
        let large = Vec::from_iter((0..2 * SLICE_BYTES + 1).map(|it| (it % 251) as u8));
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
            bucket.put("a/b/ü x%", large.clone()).await.unwrap();
            assert!(bucket.get("a/b/ü x%").await.unwrap() == large);
            bucket.put("a/b/ü x%", vec![1]).await.unwrap();
            fs::write(root.path().join("a/c#1"), "of a killed upload").unwrap();
            bucket.put("a/c", large.clone()).await.unwrap();
            assert!(bucket.get("a/c").await.unwrap() == large);
            let over_a_directory = bucket.put("a/b", large).await;
            assert!(matches!(over_a_directory, Err(ObjectError::Unavailable(_))));
        });
        let files = ["a", "a/b"].map(|it| fs::read_dir(root.path().join(it)).unwrap().count());
        assert_eq!(files, [3, 1]);
    }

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
