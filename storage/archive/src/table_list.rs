//! The list of a cluster's tables, which shows what the archive lacks.

use serde::{Deserialize, Serialize};

use crate::definition::Definition;
use crate::error::Error;
use crate::folders::ClusterFolder;

/// A cluster's tables, without the internal ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableList {
    /// By id. Their settings say only whether they are archived, and when their deletion began.
    pub tables: Vec<Definition>,
    /// The cluster has uploaded records while it could not read its catalog, so it may have had more tables.
    pub is_outdated: bool,
}

const FOLDER: &str = "table-lists";

impl ClusterFolder<'_> {
    /// The newest list. Unless it is outdated, it was valid after every record in the archive was logged.
    pub async fn table_list(self) -> Result<Option<TableList>, Error> {
        // An older list proves nothing, so it does not stand in for a lost one.
        let Some(name) = self.store.names(&self.path(FOLDER)).await?.pop() else {
            return Ok(None);
        };
        match self.store.get_json(&format!("{}/{name}", self.path(FOLDER))).await {
            Err(Error::Corrupt { .. } | Error::Missing { .. }) => Ok(None),
            list => list.map(Some),
        }
    }

    /// Stores a list that was read after the claim with this number. Claims order the lists, whatever the clocks show.
    pub async fn put_table_list(self, claim_number: u64, list: &TableList) -> Result<(), Error> {
        let name = self.store.name_at(2 * claim_number + u64::from(list.is_outdated));
        let json = serde_json::to_vec(list).expect("plain data serializes");
        self.store.put(&format!("{}/{name}", self.path(FOLDER)), &json).await?;
        // The next list tries again.
        let _ = self.store.prune(&self.path(FOLDER)).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_json_of_a_list() {
        let json = serde_json::to_string(&TableList::default()).unwrap();
        assert_eq!(json, r#"{"tables":[],"is_outdated":false}"#);
    }
}
