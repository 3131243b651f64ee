//! Items in Amazon Ion's text form, as DynamoDB exports them: `$ion_1_0 {Item:{id:"ada",tags:$dynamodb_SS::["a"]}}`.
//!
//! `ion-rs` parses and prints. Its parser recurses and buffers without a limit, so [`Records`] first cuts the text into
//! top-level values of bounded depth and size.

use std::collections::BTreeSet;

use forebay_core::item::{Item, Map, Number, Value};
use forebay_dynamodb::backup::BackupError;
use ion_rs::{Decimal, Element, IonType, List, Sequence, Struct, Value as Ion};

use super::text::{Lines, Text, invalid};

const MARKER: &str = "$ion_1_0";
/// DynamoDB's 32 levels, the record of a change around them, and a set of blobs.
const DEPTH_MAX: usize = 37;
/// No item of 400 KB has a longer text. The parsed form is many times larger.
const RECORD_BYTES_MAX: usize = 4 << 20;
/// No item has more values.
const COMMAS_MAX: usize = 205_000;
/// `ion-rs` keeps a decimal's length in 16 bits.
const NUMBER_BYTES_MAX: usize = 1000;
const NOT_AN_ITEM: &str = "an item must be written as {Item:{…}}";
const SETS: [&str; 3] = ["$dynamodb_SS", "$dynamodb_NS", "$dynamodb_BS"];

/// A line of an export, with one field.
pub(crate) fn line(field: &str, map: Map) -> String {
    let line = format!("{MARKER} {}", Struct::from_iter([(field, element(Value::M(map)))]));
    // Ion forbids bare control characters between quotes, but `ion-rs` escapes only some.
    let bare = BTreeSet::from_iter(line.bytes().filter(|it| *it < b' '));
    bare.into_iter().fold(line, |line, it| line.replace(char::from(it), &format!("\\x{it:02x}")))
}

fn element(value: Value) -> Element {
    fn list(values: impl Iterator<Item = Value>) -> Element {
        List::from_iter(values.map(element)).into()
    }
    match value {
        Value::S(text) => Element::string(text),
        Value::N(number) => decimal(&number).into(),
        Value::B(bytes) => Element::blob(bytes),
        Value::Bool(truth) => truth.into(),
        Value::Null => Element::null(IonType::Null),
        Value::M(map) => {
            Struct::from_iter(map.into_iter().map(|(name, it)| (name, element(it)))).into()
        }
        Value::L(values) => list(values.into_iter()),
        Value::Ss(set) => list(set.into_iter().map(Value::S)).with_annotations([SETS[0]]),
        Value::Ns(set) => list(set.into_iter().map(Value::N)).with_annotations([SETS[1]]),
        Value::Bs(set) => list(set.into_iter().map(Value::B)).with_annotations([SETS[2]]),
    }
}

fn decimal(number: &Number) -> Decimal {
    let text = number.to_string();
    let (whole, fraction) = text.split_once('.').unwrap_or((&text, ""));
    let digits = format!("{whole}{fraction}");
    // Readers show 1d2 as 1E+2, so an integer keeps its zeros if they fit.
    let kept = if digits.parse::<i64>().is_ok() { &digits } else { digits.trim_end_matches('0') };
    let coefficient: i128 = kept.parse().expect("a number has 38 significant digits");
    Decimal::new(coefficient, (digits.len() - kept.len()) as i64 - fraction.len() as i64)
}

/// Encodes the item in one of [`Records`].
pub fn item_bytes(record: &str) -> Result<Vec<u8>, String> {
    item(record)?.to_bytes().map_err(|why| format!("invalid item: {why}"))
}

/// Encodes the key and the new item in a record of an incremental export. A deleted item has only a key.
pub fn change_bytes(record: &str) -> Result<(Vec<u8>, Option<Vec<u8>>), String> {
    let mut change = field(record, "Record")
        .map_err(|why| format!("in a change, written as {{Record:{{…}}}}: {why}"))?;
    let mut encode = |name| match change.remove(name) {
        Some(Value::M(map)) => {
            Item(map).to_bytes().map(Some).map_err(|why| format!("invalid {name}: {why}"))
        }
        Some(_) => Err(format!("{name} is not a struct")),
        None => Ok(None),
    };
    Ok((encode("Keys")?.ok_or("the change has no Keys")?, encode("NewImage")?))
}

fn item(record: &str) -> Result<Item, String> {
    field(record, "Item").map(Item)
}

fn field(record: &str, name: &str) -> Result<Map, String> {
    let wrong = || NOT_AN_ITEM.to_owned();
    let record = record.trim_start().trim_start_matches(MARKER).trim_start();
    if !record.starts_with('{') {
        return Err(wrong());
    }
    let record = Element::read_one(record).map_err(|error| {
        format!("invalid Ion: {:.200}", error.to_string().lines().next().unwrap_or_default())
    })?;
    // Ion allows a repeated field, but a record holds one item.
    match Vec::from_iter(record.as_struct().ok_or_else(wrong)?.get_all(name))[..] {
        [item] => map(item.as_struct().ok_or_else(wrong)?),
        _ => Err(wrong()),
    }
}

fn map(fields: &Struct) -> Result<Map, String> {
    let mut map = Map::new();
    for (name, field) in fields {
        let name = name.text().ok_or("an attribute has no name")?;
        if map.insert(name.to_owned(), value(field)?).is_some() {
            return Err(format!("the attribute {name} is repeated"));
        }
    }
    Ok(map)
}

fn value(element: &Element) -> Result<Value, String> {
    let number = |text: String| text.parse().map(Value::N).map_err(|error| format!("{error}"));
    Ok(match element.value() {
        Ion::String(text) => Value::S(text.text().to_owned()),
        Ion::Int(integer) => number(integer.to_string())?,
        Ion::Decimal(it) => {
            let sign = if it.is_less_than_zero() { "-" } else { "" };
            number(format!("{sign}{}e{}", it.coefficient().magnitude(), it.exponent()))?
        }
        Ion::Blob(bytes) => Value::B(bytes.as_ref().to_vec()),
        Ion::Bool(truth) => Value::Bool(*truth),
        Ion::Null(_) => Value::Null,
        Ion::Struct(fields) => Value::M(map(fields)?),
        Ion::List(list) => match SETS.iter().position(|it| element.annotations().contains(it)) {
            None => Value::L(list.iter().map(value).collect::<Result<_, _>>()?),
            Some(0) => {
                Value::Ss(set(list, |it| if let Value::S(it) = it { Some(it) } else { None })?)
            }
            Some(1) => {
                Value::Ns(set(list, |it| if let Value::N(it) = it { Some(it) } else { None })?)
            }
            Some(_) => {
                Value::Bs(set(list, |it| if let Value::B(it) = it { Some(it) } else { None })?)
            }
        },
        other => return Err(format!("DynamoDB has no type for Ion's {}", other.ion_type())),
    })
}

fn set<T: Ord>(list: &Sequence, member: fn(Value) -> Option<T>) -> Result<BTreeSet<T>, String> {
    let values = list.iter().map(value).collect::<Result<Vec<_>, _>>()?;
    let set = BTreeSet::from_iter(values.into_iter().filter_map(member));
    match !set.is_empty() && set.len() == list.len() {
        true => Ok(set),
        false => Err("a set must have one or more distinct members of its type".to_owned()),
    }
}

/// Whether a file begins as DynamoDB's Ion does.
pub fn is_ion(start: &str) -> bool {
    start.trim_start().starts_with(MARKER)
}

/// Where [`Records`] is, relative to a top-level list.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Outside,
    BeforeElement,
    AfterElement,
}

/// The top-level values of a file, without comments. A top-level list stands for its elements, and may have any size.
pub struct Records {
    text: Text,
    buffer: String,
    consumed: usize,
    lines: Lines,
    record: Vec<u8>,
    place: Place,
}

impl Records {
    pub fn new(text: Text) -> Records {
        Records {
            text,
            buffer: String::new(),
            consumed: 0,
            lines: Lines::FIRST,
            record: Vec::new(),
            place: Place::Outside,
        }
    }

    /// The next one, with the line on which it begins.
    pub fn next_record(&mut self) -> Result<Option<(u64, &str)>, BackupError> {
        self.record.clear();
        let (mut depth, mut line, mut is_in_blob, mut commas) = (0, None, false, 0);
        while line.is_none() || depth > 0 {
            if depth == 0 && self.skip_list_syntax()? {
                continue;
            }
            match self.ahead()? {
                [] => {
                    return if self.is_blank() && self.place == Place::Outside {
                        Ok(None)
                    } else {
                        Err(self.invalid("the last item does not end"))
                    };
                }
                [b'"', ..] => self.take_quoted(b"\"")?,
                [b'\'', b'\'', b'\'', ..] => self.take_quoted(b"'''")?,
                [b'\'', ..] => self.take_quoted(b"'")?,
                [b'/', b'/', ..] if !is_in_blob => self.skip_line_comment()?,
                [b'/', b'*', ..] if !is_in_blob => self.skip_block_comment()?,
                [b',', ..] if commas == COMMAS_MAX => {
                    return Err(self.invalid("the item is too large"));
                }
                [b',', ..] => {
                    commas += 1;
                    self.take(1);
                }
                [b'0'..=b'9', ..] if !is_in_blob => self.take_word(NUMBER_BYTES_MAX)?,
                [b'a'..=b'z' | b'A'..=b'Z' | b'_' | b'$', ..] => self.take_word(usize::MAX)?,
                [b'(', ..] => return Err(self.invalid("DynamoDB has no type for an S-expression")),
                [b'{' | b'[', ..] if depth == DEPTH_MAX => {
                    return Err(self.invalid("the item is nested too deeply"));
                }
                ahead @ [b'{' | b'[', ..] => {
                    is_in_blob |= ahead.starts_with(b"{{");
                    (depth, line) = (depth + 1, line.or(Some(self.lines.current)));
                    self.take(1);
                }
                [b'}' | b']', ..] => {
                    (depth, is_in_blob) = (depth.saturating_sub(1), false);
                    self.take(1);
                }
                _ => self.take(1),
            }
        }
        if self.place == Place::BeforeElement {
            self.place = Place::AfterElement;
        }
        Ok(line.zip(Some(str::from_utf8(&self.record).expect("UTF-8 is cut at ASCII characters"))))
    }

    fn is_blank(&self) -> bool {
        [b"", MARKER.as_bytes()].contains(&self.record.trim_ascii())
    }

    /// Between two records, skips a bracket or a comma of a top-level list. Returns whether there was one.
    fn skip_list_syntax(&mut self) -> Result<bool, BackupError> {
        let next = match (self.ahead()?.first().copied(), self.place) {
            (Some(b'['), Place::Outside) | (Some(b','), Place::AfterElement) => {
                Place::BeforeElement
            }
            (Some(b']'), Place::BeforeElement | Place::AfterElement) => Place::Outside,
            (Some(b'{'), Place::AfterElement) => {
                return Err(self.invalid("the items of a list need commas between them"));
            }
            _ => return Ok(false),
        };
        if !self.is_blank() {
            return Err(self.invalid(NOT_AN_ITEM));
        }
        self.take(1);
        self.record.clear();
        self.place = next;
        Ok(true)
    }

    /// At least three bytes, unless the file ends before.
    fn ahead(&mut self) -> Result<&[u8], BackupError> {
        if self.record.len() > RECORD_BYTES_MAX {
            return Err(self.invalid("the item does not end"));
        }
        while self.buffer.len() < self.consumed + 3 {
            let done = self.buffer.floor_char_boundary(self.consumed);
            self.buffer.drain(..done);
            self.consumed -= done;
            if !self.text.read(&mut self.buffer, |_| self.lines.current)? {
                break;
            }
        }
        Ok(&self.buffer.as_bytes()[self.consumed..])
    }

    fn take(&mut self, count: usize) {
        for byte in self.buffer.as_bytes()[self.consumed..].iter().take(count) {
            self.lines.count(*byte);
            self.record.push(*byte);
            self.consumed += 1;
        }
    }

    fn take_word(&mut self, bytes_max: usize) -> Result<(), BackupError> {
        for _ in 0..bytes_max {
            match self.ahead()? {
                [byte, ..] if byte.is_ascii_alphanumeric() || b"_$.".contains(byte) => self.take(1),
                _ => return Ok(()),
            }
        }
        Err(self.invalid("a number has too many digits"))
    }

    fn take_quoted(&mut self, quote: &[u8]) -> Result<(), BackupError> {
        self.take(quote.len());
        loop {
            match self.ahead()? {
                ahead if ahead.is_empty() || ahead.starts_with(quote) => break,
                [b'\\', ..] => self.take(2),
                _ => self.take(1),
            }
        }
        self.take(quote.len());
        Ok(())
    }

    /// In Ion, a carriage return alone also ends a line.
    fn skip_line_comment(&mut self) -> Result<(), BackupError> {
        let start = self.record.len();
        while !matches!(self.ahead()?, [] | [b'\n' | b'\r', ..]) {
            self.take(1);
        }
        self.record.truncate(start);
        Ok(())
    }

    fn skip_block_comment(&mut self) -> Result<(), BackupError> {
        let start = self.record.len();
        self.take(2);
        loop {
            match self.ahead()? {
                [] => return Err(self.invalid("a comment does not end")),
                [b'*', b'/', ..] => break,
                _ => self.take(1),
            }
        }
        self.take(2);
        self.record.truncate(start);
        self.record.push(b' ');
        Ok(())
    }

    fn invalid(&self, message: &str) -> BackupError {
        invalid(&self.text.name, self.lines.current, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(file: &str) -> Result<Vec<(u64, Item)>, String> {
        let text =
            Text::new("a.ion".to_owned(), Box::new(std::io::Cursor::new(file.to_owned())), None);
        let (mut records, mut items) = (Records::new(text.unwrap()), Vec::new());
        while let Some((line, record)) = records.next_record().map_err(|it| it.message)? {
            items.push((line, item(record)?));
        }
        Ok(items)
    }

    #[test]
    fn every_type_name_and_number_returns_from_one_line() {
        let nines = "9".repeat(38);
        let numbers = format!("0 100 -0.5 1e-130 -1e125 1234567 {nines} -0.{nines} {nines}e88");
        let mut item = Item::new()
            .with("numbers", Value::Ns(numbers.split(' ').map(|it| it.parse().unwrap()).collect()))
            .with("texts", Value::Ss([String::new(), "é".repeat(70_000)].into()))
            .with("list", Value::L(vec![Value::Null, Value::Bool(true), Value::M(Map::new())]));
        let blobs = Value::Bs([vec![], vec![255; 9]].into());
        item =
            item.with("deep", (0..31).fold(blobs, |it, _| Value::M([("a".to_owned(), it)].into())));
        let odd = ('\0'..='\u{a0}').chain(['\u{2028}', '😀']).map(|it| format!("{it}{it}{it}"));
        for name in
            odd.chain(["null", "true", "nan", "$0", "$10", MARKER, "a b", "/*"].map(String::from))
        {
            item = item.with(&name, name.as_str());
        }
        let line = line("Item", item.0.clone());
        assert!(line.contains(" 100.,") && line.lines().count() == 1);
        assert!(read(&format!("{line}\n{line}\n")).unwrap() == [(1, item.clone()), (2, item)]);
    }

    #[test]
    fn a_comment_ends_at_every_kind_of_line_end_and_hides_no_item() {
        for end in ["\n", "\r\n", "\r"] {
            let file =
                ["{Item:{a:1}} // one", "{Item:{a: // two", "2}}", "{Item:{a:3}} //"].join(end);
            let expected =
                [(1, 1_u64), (2, 2), (4, 3)].map(|(at, a)| (at, Item::new().with("a", a)));
            assert_eq!(read(&file), Ok(expected.into()), "{end:?}");
        }
    }

    #[test]
    fn a_file_in_which_items_could_go_unread_is_rejected() {
        for (file, words) in [
            ("{Item:{a:1}} /*/", "does not end"),
            ("{Item:{a:1}} /* {Item:{a:2}}", "does not end"),
            ("{Item:{a:1}} ' {Item:{a:2}}", "does not end"),
            ("[{Item:{a:1}},", "does not end"),
            ("[{Item:{a:1}} {Item:{a:2}}]", "need commas"),
            ("[{Item:{a:1}}, 2]", "must be written as"),
            ("[[{Item:{a:1}}]]", "must be written as"),
            ("{Item:{a:1},Item:{a:2}}", "must be written as"),
        ] {
            assert!(read(file).unwrap_err().contains(words), "{file}");
        }
    }

    #[test]
    fn written_forms_are_read_and_invalid_ones_are_named() {
        let file = "// {\n$ion_1_0 {Item:{ /* ] */ a:6d2,\n'b':'''x'}''', c:7}}";
        assert_eq!(
            read(file),
            Ok(vec![(2, Item::new().with("a", 600_u64).with("b", "x'}").with("c", 7_u64))])
        );
        for (value, words) in [
            (&*"[".repeat(100_000), "nested too deeply"),
            (&("1".repeat(65_537) + "."), "too many digits"),
            (&format!("[{}]", "0,".repeat(300_000)), "too large"),
            ("(a)", "S-expression"),
            ("2020T", "no type"),
            ("1,a:2", "repeated"),
            ("$dynamodb_SS::[1]", "of its type"),
            ("\"open", "does not end"),
            ("1 2", "invalid Ion"),
        ] {
            let error = read(&format!("{{Item:{{a:{value}}}}}")).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn the_elements_of_a_top_level_list_are_items() {
        let file = "$ion_1_0\n[ {Item:{a:1}}, // ]\n{Item:{a:2}},\n] [] $ion_1_0 {Item:{a:3}} [{Item:{a:4}}]";
        let expected =
            [(2, 1_u64), (3, 2), (4, 3), (4, 4)].map(|(at, a)| (at, Item::new().with("a", a)));
        assert_eq!(read(file), Ok(expected.into()));
    }
}
