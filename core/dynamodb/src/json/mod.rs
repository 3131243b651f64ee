//! JSON without a general tree: one pass indexes the body, parameters stay in it until they are read, and attribute
//! values go directly to and from the item encoding.

mod decode;
mod document;
mod encode;
mod encode_item;
mod encode_plain;
mod files;
mod owned;
mod params;
mod style;
mod types;
mod value_types;

pub(crate) use decode::{decode_item, decode_operand, decode_value, is_too_large, number};
pub(crate) use document::{Document, Raw};
pub(crate) use encode::{ItemList, ObjectWriter};
pub(crate) use encode_item::write_stored_item;
pub use encode_item::{write_item, write_value};
pub use encode_plain::{is_plain_value, write_plain_value};
pub use files::{ItemSyntax, JsonObject, JsonText, JsonValue};
pub use owned::{item_from_json, item_to_json};
pub(crate) use params::{Members, NamedArn, Params};
pub(crate) use style::{Kind as Constraint, Style};
pub(crate) use types::parse;
pub(crate) use value_types::check_value_types;
