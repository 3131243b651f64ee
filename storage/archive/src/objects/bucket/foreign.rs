//! Objects that other programs write or read: their keys are used as they are, and they may be of any size.

use std::io::Write;

use futures_util::TryStreamExt as _;
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore as _, ObjectStoreExt as _};

use super::{Bucket, ObjectError, failure, is_absent};

/// One request must end within the client's timeout.
const RANGE_BYTES: u64 = 16 << 20;

/// It rejects `..`, so no key leaves a directory.
fn parse(key: &str) -> Result<Path, ObjectError> {
    Path::parse(key).map_err(|error| ObjectError::Configuration(error.to_string()))
}

impl Bucket {
    /// The keys and sizes of the objects whose keys begin with `prefix`, sorted, without empty ones.
    pub async fn find(
        &self,
        prefix: &str,
        count_max: usize,
    ) -> Result<Vec<(String, u64)>, ObjectError> {
        let folder = parse(prefix.rsplit_once('/').map_or("", |(folder, _)| folder))?;
        let listed = self.store.list_with_delimiter(Some(&folder)).await.map_err(failure)?;
        let (mut objects, matches) = (listed.objects, |it: &Path| it.as_ref().starts_with(prefix));
        objects.retain(|object| matches(&object.location) && object.size > 0);
        for folder in listed.common_prefixes.iter().filter(|it| matches(it)) {
            let mut below = self.store.list(Some(folder));
            while objects.len() <= count_max
                && let Some(object) = below.try_next().await.map_err(failure)?
            {
                objects.extend((object.size > 0).then_some(object));
            }
        }
        if objects.len() > count_max {
            let message = format!("more than {count_max} objects have the prefix '{prefix}'");
            return Err(ObjectError::Configuration(message));
        }
        let mut found = Vec::from_iter(objects.into_iter().map(|it| (it.location.into(), it.size)));
        found.sort();
        Ok(found)
    }

    /// Writes one version of an object to `out`.
    pub async fn download(&self, key: &str, out: &mut dyn Write) -> Result<(), ObjectError> {
        let path = parse(key)?;
        let object = match self.store.head(&path).await {
            Err(error) if is_absent(&error) => return Err(ObjectError::NotFound),
            found => found.map_err(failure)?,
        };
        for from in (0..object.size).step_by(RANGE_BYTES as usize) {
            let range = Some((from..object.size.min(from + RANGE_BYTES)).into());
            let options =
                GetOptions { range, if_match: object.e_tag.clone(), ..Default::default() };
            let part = self.store.get_opts(&path, options).await.map_err(failure)?;
            out.write_all(&part.bytes().await.map_err(failure)?).map_err(|error| {
                ObjectError::Unavailable(format!("cannot write a temporary file: {error}"))
            })?;
        }
        Ok(())
    }

    /// Stores an object.
    pub async fn upload(&self, key: &str, bytes: Vec<u8>) -> Result<(), ObjectError> {
        self.store.put(&parse(key)?, bytes.into()).await.map(drop).map_err(failure)
    }
}
