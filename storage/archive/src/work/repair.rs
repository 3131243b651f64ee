//! The loss of a temporary object is no corruption of the archive. The coordinator deletes the results of the tasks that
//! made it, and fails with a transient error. Its next run repeats only those tasks.
//!
//! The *output* `NAME` is a folder of bins. `NAME/stages/` names the stages that fill it, and `NAME.json` is what the
//! coordinator remembers of their results.

use serde_json::Value;

use super::regroup::parcels_by_sum;
use super::shuffle::{SHUFFLE, lacks_batch};
use super::{Stage, Work, result_path};
use crate::error::Error;
use crate::format::json;
use crate::transfers::Downloads;

impl Work {
    /// Records that the stage fills the output `name`.
    pub(super) async fn note_writer(&self, name: &str, stage: &Stage) -> Result<(), Error> {
        let hash = stage.folder.rsplit('/').next().unwrap_or_default();
        let path = format!("{}/{name}/stages/{hash}", self.folder);
        self.archive.store.put(&path, &[]).await.map(drop)
    }

    pub(super) async fn checked<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        let Err(error) = &result else { return result };
        let Some(path) = error.lost_path().filter(|it| it.starts_with(&self.folder)) else {
            return result;
        };
        let is_restarted = !Box::pin(self.repair(path)).await?;
        if is_restarted {
            self.restart().await?;
        }
        Err(Error::Repeating { path: path.to_owned(), is_restarted })
    }

    /// False if it cannot tell what to repeat.
    async fn repair(&self, path: &str) -> Result<bool, Error> {
        let parts = Vec::from_iter(path[self.folder.len()..].split('/').skip(1));
        let [name, bin, ref rest @ ..] = parts[..] else { return Ok(false) };
        if !rest.is_empty() {
            self.archive.store.delete(path).await?;
        }
        // First, so that the next run notices the absent results even if this one is interrupted.
        self.archive.store.delete(&format!("{}/{name}.json", self.folder)).await?;
        let folder = format!("{}/{name}/{bin}", self.folder);
        let stale = match (name, bin, rest) {
            (_, "tasks" | "results" | "layout", _) | (SHUFFLE, _, ["authors"]) => return Ok(true),
            (SHUFFLE, ..) => {
                let batches = self.archive.store.list(&folder).await?;
                self.results_where(name, |it| lacks_batch(it, bin, &batches)).await?
            }
            _ => {
                let mut unclaimed = parcels_by_sum(&self.archive, &folder).await?;
                let is_lost = |bins: &Value| {
                    bins[bin].as_u64().is_some_and(|it| unclaimed.remove(&it).is_none())
                };
                let results = self.results_where(name, is_lost).await?;
                unclaimed.into_values().flatten().chain(results).collect()
            }
        };
        let is_found = !stale.is_empty();
        self.archive.store.delete_all(stale).await.map(|()| is_found)
    }

    /// The paths of some results of the output's stages. `is_wanted` gets the part that describes the output.
    async fn results_where(
        &self,
        name: &str,
        mut is_wanted: impl FnMut(&Value) -> bool,
    ) -> Result<Vec<String>, Error> {
        let mut paths = Vec::new();
        for stage in self.archive.store.list(&format!("{}/{name}/stages", self.folder)).await? {
            let folder = format!("{}/{}", self.folder, stage.name);
            let numbers = self.numbers(&format!("{folder}/results")).await?.into_iter();
            let mut results =
                Downloads::of(&self.archive, numbers.map(|it| ((), result_path(&folder, it), 0)));
            while let Some(((), path, body)) = results.next().await? {
                match body.and_then(|it| json::decode::<Value>(&path, &it)) {
                    Ok(result) if !is_wanted(result.get(1).unwrap_or(&result)) => {}
                    Err(error) if error.lost_path().is_none() => return Err(error),
                    _ => paths.push(path),
                }
            }
        }
        Ok(paths)
    }
}
