//! Splits a statement into tokens, and drops its comments.

use std::ops::Range;

use super::malformed;
use crate::error::{Error, Result};

const PAIRS: [&str; 7] = ["<<", ">>", "<>", "!=", "<=", ">=", "||"];
const SINGLES: &str = "()[]{},.:;*/%+-=<>?";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Token<'a> {
    /// A keyword, or a name without quotes.
    Word(&'a str),
    /// `"name"`
    Name(String),
    /// `'text'`
    Text(String),
    /// Without its sign.
    Number(&'a str),
    Symbol(&'a str),
    End,
}

/// DynamoDB names no cause for text that is no token.
fn no_token() -> Error {
    malformed("")
}

/// All tokens with their bytes in the statement; the last one is [`Token::End`].
pub(super) fn tokenize(statement: &str) -> Result<Vec<(Token<'_>, Range<usize>)>> {
    let mut tokens = Vec::new();
    let mut rest = skip_blanks(statement)?;
    while let Some(first) = rest.chars().next() {
        let (token, length) = match first {
            '\'' => quoted(rest, first).map(|(text, length)| (Token::Text(text), length))?,
            '"' => quoted(rest, first).map(|(name, length)| (Token::Name(name), length))?,
            'a'..='z' | 'A'..='Z' | '_' | '$' => {
                let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || b"_$".contains(byte);
                let length = rest.bytes().take_while(is_part).count();
                (Token::Word(&rest[..length]), length)
            }
            _ if let Some(length) = number_length(rest) => match has_huge_exponent(&rest[..length])
            {
                true => return Err(no_token()),
                false => (Token::Number(&rest[..length]), length),
            },
            _ if PAIRS.iter().any(|pair| rest.starts_with(pair)) => (Token::Symbol(&rest[..2]), 2),
            _ if SINGLES.contains(first) => (Token::Symbol(&rest[..1]), 1),
            _ => return Err(no_token()),
        };
        let start = statement.len() - rest.len();
        tokens.push((token, start..start + length));
        rest = skip_blanks(&rest[length..])?;
    }
    tokens.push((Token::End, statement.len()..statement.len()));
    Ok(tokens)
}

fn skip_blanks(mut text: &str) -> Result<&str> {
    loop {
        text = text.trim_start();
        if text.starts_with("--") {
            text = text.trim_start_matches(|it| it != '\n' && it != '\r');
        } else if let Some(comment) = text.strip_prefix("/*") {
            (_, text) = comment.split_once("*/").ok_or_else(no_token)?;
        } else {
            return Ok(text);
        }
    }
}

/// The content of the quotes that `text` begins with, and their length. A doubled quote stands for one.
fn quoted(text: &str, quote: char) -> Result<(String, usize)> {
    let (mut content, mut rest) = (String::new(), text);
    loop {
        let part;
        (part, rest) = rest[1..].split_once(quote).ok_or_else(no_token)?;
        content.push_str(part);
        if !rest.starts_with(quote) {
            return Ok((content, text.len() - rest.len()));
        }
        content.push(quote);
    }
}

/// Whether a number's exponent or scale exceeds 32 bits, so that DynamoDB's PartiQL cannot read it at all.
pub(super) fn has_huge_exponent(number: &str) -> bool {
    let Some((digits, exponent)) = number.split_once(['e', 'E']) else { return false };
    let decimals = digits.split_once('.').map_or(0, |(_, decimals)| decimals.len() as i32);
    exponent.parse().ok().and_then(|exponent| decimals.checked_sub(exponent)).is_none()
}

/// The length of the number that `text` begins with, such as `1`, `1.`, `.5` or `1.5e-3`.
fn number_length(text: &str) -> Option<usize> {
    let digits = |start: usize| text.bytes().skip(start).take_while(u8::is_ascii_digit).count();
    let mut length = digits(0);
    if text[length..].starts_with('.') {
        length += 1 + digits(length + 1);
    }
    if matches!(&text[..length], "" | ".") {
        return None;
    }
    if let Some(exponent) = text[length..].strip_prefix(['e', 'E']) {
        let start = length + 1 + usize::from(exponent.starts_with(['+', '-']));
        if digits(start) > 0 {
            length = start + digits(start);
        }
    }
    Some(length)
}
