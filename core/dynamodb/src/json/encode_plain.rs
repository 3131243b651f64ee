//! From the item encoding to plain JSON, which names no types: a binary becomes its base64, and a set becomes a list.

use forebay_core::item::{Span, Tag, ValueRef};

use super::encode_item::{IS_VALID, binary, close, number, text};

/// Appends a value as plain JSON. Numbers keep all their digits.
pub fn write_plain_value(it: ValueRef<'_>, out: &mut Vec<u8>) {
    let (tag, payload) = Span::of_value(it);
    value(tag, payload, out).expect(IS_VALID);
}

/// Whether plain JSON reads back as the same value: it contains no binary and no set.
#[must_use]
pub fn is_plain_value(it: ValueRef<'_>) -> bool {
    let (tag, payload) = Span::of_value(it);
    is_plain(tag, payload)
}

fn is_plain(tag: Tag, mut payload: Span<'_>) -> bool {
    while matches!(tag, Tag::M | Tag::L) && !payload.is_empty() {
        if tag == Tag::M {
            payload.take_name();
        }
        let (tag, payload) = payload.take_value().expect(IS_VALID);
        if !is_plain(tag, payload) {
            return false;
        }
    }
    !matches!(tag, Tag::B | Tag::Ss | Tag::Ns | Tag::Bs)
}

fn value(tag: Tag, mut payload: Span<'_>, out: &mut Vec<u8>) -> Option<()> {
    match tag {
        Tag::S | Tag::B => {
            out.push(b'"');
            if tag == Tag::S { text(payload, out) } else { binary(payload, out) }?;
            out.push(b'"');
        }
        Tag::N => number(payload, out)?,
        Tag::False => out.extend_from_slice(b"false"),
        Tag::True => out.extend_from_slice(b"true"),
        Tag::Null => out.extend_from_slice(b"null"),
        Tag::M | Tag::L | Tag::Ss | Tag::Ns | Tag::Bs => {
            let [opening, closing] = if tag == Tag::M { *b"{}" } else { *b"[]" };
            out.push(opening);
            while !payload.is_empty() {
                if tag == Tag::M {
                    out.push(b'"');
                    text(payload.take_name()?, out)?;
                    out.extend_from_slice(b"\":");
                }
                let (tag, member) = match tag {
                    Tag::Ss => (Tag::S, payload.take_member()?),
                    Tag::Ns => (Tag::N, payload.take_member()?),
                    Tag::Bs => (Tag::B, payload.take_member()?),
                    _ => payload.take_value()?,
                };
                value(tag, member, out)?;
                out.push(b',');
            }
            close(closing, out);
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::super::{Document, decode_value};
    use super::*;

    #[test]
    fn every_type_is_written_and_only_binaries_and_sets_lose_their_type() {
        for (typed, expected, keeps_type) in [
            (r#"{"S":"é\",\n"}"#, r#""é\",\n""#, true),
            (r#"{"N":"-1.50"}"#, "-1.5", true),
            (r#"{"L":[{"L":[]},{"M":{}},{"NULL":true},{"S":","}]}"#, r#"[[],{},null,","]"#, true),
            (
                r#"{"M":{"a\"":{"BOOL":true},"b":{"BOOL":false}}}"#,
                r#"{"a\"":true,"b":false}"#,
                true,
            ),
            (r#"{"B":"AAE="}"#, r#""AAE=""#, false),
            (r#"{"SS":["","a"]}"#, r#"["","a"]"#, false),
            (r#"{"BS":["AA==","AQ=="]}"#, r#"["AA==","AQ=="]"#, false),
            (r#"{"L":[{"N":"0"},{"M":{"a":{"NS":["10","2"]}}}]}"#, r#"[0,{"a":[2,10]}]"#, false),
        ] {
            let encoded = decode_value(Document::new(typed).unwrap().root()).unwrap();
            let (value, mut json) = (ValueRef::trusted(&encoded), Vec::new());
            write_plain_value(value, &mut json);
            assert_eq!((str::from_utf8(&json), is_plain_value(value)), (Ok(expected), keeps_type));
        }
    }
}
