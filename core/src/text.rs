//! Decodes text files that people write, in any editor or system, or paste from web pages.
//!
//! A byte-order mark determines the encoding. Without one, the file must be UTF-8, and the error
//! names the first invalid line. A character that only looks like a quotation mark or a space is
//! reported, not corrected ([`look_alike`]).

use encoding_rs::UTF_8;

/// A file has bytes that are invalid in its encoding: usually a letter in a code page of Windows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not valid {encoding}; save the file as UTF-8")]
pub struct TextError {
    line: usize,
    encoding: &'static str,
}

/// The text of a file's bytes.
///
/// # Errors
/// See [`TextError`].
pub fn decode(bytes: &[u8]) -> Result<String, TextError> {
    match UTF_8.decode(bytes) {
        (text, _, false) => Ok(text.into_owned()),
        (text, encoding, true) => {
            let valid = text.chars().take_while(|it| *it != char::REPLACEMENT_CHARACTER);
            let line = 1 + valid.filter(|it| *it == '\n').count();
            Err(TextError { line, encoding: encoding.name() })
        }
    }
}

/// The first line of a TOML text, from 1, on which something stands that looks as if it belonged there and
/// does not: it came along from a web page or a word processor. With what it is, and what to write.
#[must_use]
pub fn look_alike(text: &str) -> Option<(usize, String)> {
    text.lines().enumerate().find_map(|(index, line)| Some((index + 1, look_alike_in(line)?)))
}

fn look_alike_in(line: &str) -> Option<String> {
    let trimmed = line.trim_start();
    if trimmed.starts_with("```") || trimmed.starts_with("~~~") {
        return Some(
            "``` belongs to the page that the text was copied from: remove the line".to_owned(),
        );
    }
    let mut quote = None;
    for letter in line.chars() {
        match (quote, letter) {
            (None, '#') => return None,
            (None, '"' | '\'') => quote = Some(letter),
            (Some(open), _) if open == letter => quote = None,
            (None, _) => {
                if let Some(words) = meaning(letter) {
                    return Some(words);
                }
            }
            _ => {}
        }
    }
    // A text that begins with one mark and ends with another.
    let last = line.trim_end().chars().next_back()?;
    quote.and_then(|_| meaning(last))
}

fn meaning(letter: char) -> Option<String> {
    let number = u32::from(letter);
    match letter {
        '“' | '”' | '„' | '‟' | '«' | '»' | '‘' | '’' | '‚' | '‛' | '″' | '′' | '`' | '´' => {
            Some(format!("{letter} (U+{number:04X}) is no quotation mark here: write \""))
        }
        '\u{a0}' | '\u{2000}'..='\u{200a}' | '\u{202f}' | '\u{205f}' | '\u{3000}' => {
            Some(format!("a blank that is no space (U+{number:04X}) stands there: write a space"))
        }
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' | '\u{ad}' => {
            Some(format!("an invisible character (U+{number:04X}) stands there: remove it"))
        }
        '–' | '—' | '−' | '‐' | '‑' => {
            Some(format!("{letter} (U+{number:04X}) is no minus or hyphen here: write -"))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_marks_its_encoding_is_read() {
        let text = "data = \"/straße\"\r\n";
        let units = || text.encode_utf16();
        let little: Vec<u8> =
            [0xff, 0xfe].into_iter().chain(units().flat_map(u16::to_le_bytes)).collect();
        let big: Vec<u8> =
            [0xfe, 0xff].into_iter().chain(units().flat_map(u16::to_be_bytes)).collect();
        let marked = [b"\xef\xbb\xbf", text.as_bytes()].concat();
        for bytes in [text.as_bytes(), &marked, &little, &big] {
            assert_eq!(decode(bytes).as_deref(), Ok(text), "{bytes:x?}");
        }
        let truncated = decode(&little[..little.len() - 1]);
        assert_eq!(truncated, Err(TextError { line: 1, encoding: "UTF-16LE" }));
    }

    #[test]
    fn an_invalid_byte_is_reported_with_its_line() {
        let latin = decode(b"data = \"d\"\n# Stra\xdfe\n").unwrap_err();
        assert_eq!(latin.to_string(), "line 2 is not valid UTF-8; save the file as UTF-8");
    }

    #[test]
    fn what_came_along_from_a_web_page_is_named_where_it_disturbs() {
        for (text, line, words) in [
            ("data = “/var/lib”", 1, "write \""),
            ("data = \"/var/lib”", 1, "write \""),
            ("a = 1\nb\u{a0}= 2", 2, "U+00A0"),
            ("```toml\na = 1\n```", 1, "remove the line"),
            ("a = –1", 1, "write -"),
            ("\u{200b}a = 1", 1, "invisible"),
        ] {
            let (found, said) = look_alike(text).expect(text);
            assert_eq!(found, line, "{text}");
            assert!(said.contains(words), "{text}: {said}");
        }
        for fine in ["name = \"it’s “fine”\" # and – here", "a = 'ß'", ""] {
            assert_eq!(look_alike(fine), None, "{fine}");
        }
    }
}
