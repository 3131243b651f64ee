//! Splits a statement into tokens, and drops its comments.

use super::malformed;
use crate::error::Result;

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

/// All tokens; the last one is [`Token::End`].
pub(super) fn tokenize(statement: &str) -> Result<Vec<Token<'_>>> {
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
            _ if let Some(length) = number_length(rest) => (Token::Number(&rest[..length]), length),
            _ if PAIRS.iter().any(|pair| rest.starts_with(pair)) => (Token::Symbol(&rest[..2]), 2),
            _ if SINGLES.contains(first) => (Token::Symbol(&rest[..1]), 1),
            _ => return Err(malformed(format_args!("Invalid character: {first}"))),
        };
        tokens.push(token);
        rest = skip_blanks(&rest[length..])?;
    }
    tokens.push(Token::End);
    Ok(tokens)
}

fn skip_blanks(mut text: &str) -> Result<&str> {
    loop {
        text = text.trim_start();
        if text.starts_with("--") {
            text = text.trim_start_matches(|it| it != '\n' && it != '\r');
        } else if let Some(comment) = text.strip_prefix("/*") {
            (_, text) =
                comment.split_once("*/").ok_or_else(|| malformed("Unterminated comment"))?;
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
        (part, rest) =
            rest[1..].split_once(quote).ok_or_else(|| malformed("Unterminated quote"))?;
        content.push_str(part);
        if !rest.starts_with(quote) {
            return Ok((content, text.len() - rest.len()));
        }
        content.push(quote);
    }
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
