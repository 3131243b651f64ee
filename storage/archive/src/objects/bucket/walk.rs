//! Finds other programs' files in a directory. A listing by `object_store` fails on any neighbour with a control
//! character in its name, such as the `Icon\r` of macOS.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use futures_util::{Stream, TryStreamExt as _, stream};

use super::ObjectError;

/// A directory that is yet to be read.
struct Pending {
    /// Empty, or it ends with a slash.
    key: String,
    /// Only names that begin with this count.
    name_prefix: String,
    /// The real paths of the directories above it, to which a symbolic link may lead back.
    ancestors: Vec<PathBuf>,
}

/// The keys and sizes of the files, other than empty ones, whose keys begin with `folder/name_prefix`.
pub(super) fn files(
    root: &Path,
    folder: &str,
    name_prefix: &str,
) -> impl Stream<Item = Result<(String, u64), ObjectError>> + use<> {
    let key = if folder.is_empty() { String::new() } else { format!("{folder}/") };
    let first = Pending { key, name_prefix: name_prefix.to_owned(), ancestors: Vec::new() };
    let next = |(root, mut pending): (PathBuf, Vec<Pending>)| async move {
        let Some(directory) = pending.pop() else { return Ok(None) };
        let path = root.join(&directory.key);
        let read = tokio::task::spawn_blocking(move || {
            let found = read(&path, directory, &mut pending).map_err(|error| {
                let text = format!("cannot list {}: {error}", path.display());
                match error.kind() {
                    ErrorKind::InvalidFilename => ObjectError::Configuration(text),
                    _ => ObjectError::Unavailable(text),
                }
            });
            found.map(|files| (files, pending))
        });
        let (files, pending) =
            read.await.map_err(|it| ObjectError::Unavailable(it.to_string()))??;
        Ok::<_, ObjectError>(Some((stream::iter(files.into_iter().map(Ok)), (root, pending))))
    };
    stream::try_unfold((root.to_owned(), vec![first]), next).try_flatten()
}

/// Returns the directory's files, and adds its subdirectories to `pending`.
fn read(
    path: &Path,
    Pending { key, name_prefix, mut ancestors }: Pending,
    pending: &mut Vec<Pending>,
) -> io::Result<Vec<(String, u64)>> {
    let mut files = Vec::new();
    let real = if_present(fs::canonicalize(path))?;
    let Some(real) = real.filter(|it| it.is_dir() && !ancestors.contains(it)) else {
        return Ok(files);
    };
    ancestors.push(real);
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with(&name_prefix) {
            continue;
        }
        if entry.file_name().to_str().is_none() {
            return Err(io::Error::new(
                ErrorKind::InvalidFilename,
                format!("{name} is not UTF-8; rename it"),
            ));
        }
        let Some(metadata) = if_present(fs::metadata(entry.path()))? else { continue };
        let is_staged = name.split_once('#').is_some_and(|(_, it)| it.parse::<u64>().is_ok());
        if metadata.is_dir() {
            let (key, ancestors) = (format!("{key}{name}/"), ancestors.clone());
            pending.push(Pending { key, name_prefix: String::new(), ancestors });
        } else if metadata.is_file() && metadata.len() > 0 && !is_staged {
            files.push((format!("{key}{name}"), metadata.len()));
        }
    }
    Ok(files)
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}
