//! DynamoDB JSON for owned values, as the command line reads and prints it.

use forebay_core::item::ItemRef;
use serde_json::value::RawValue;

use super::{Document, decode_item, write_item};

/// Parses an item into its encoding, which is the same for equal items.
///
/// # Errors
/// DynamoDB's message for an invalid item.
pub fn item_from_json(json: &RawValue) -> Result<Vec<u8>, String> {
    Document::new(json.get()).and_then(|it| decode_item(it.root())).map_err(|error| error.message)
}

/// Formats an item.
#[must_use]
pub fn item_to_json(item: ItemRef<'_>) -> String {
    let mut json = Vec::new();
    write_item(item, &mut json);
    String::from_utf8(json).expect("JSON is UTF-8")
}
