//! JSON without a general tree: parameters stay slices of the body until they are read, and attribute values go
//! directly to and from the item encoding.

mod decode;
mod encode;
mod owned;
mod params;
mod value_types;

pub(crate) use decode::{decode_item, decode_value, number};
pub(crate) use encode::{ObjectWriter, write_item, write_value};
pub use owned::{item_from_json, item_to_json, value_from_json, value_to_json};
pub(crate) use params::{Members, Params, Raw, parse, quoted};
pub(crate) use value_types::check_value_types;
