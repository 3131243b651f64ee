//! Splits an expression into tokens.

/// What a token is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// An attribute name, keyword or function name.
    Word,
    /// `#name`
    NamePlaceholder,
    /// `:value`
    ValuePlaceholder,
    Digits,
    /// Punctuation, an operator, or a character that the grammar lacks.
    Symbol,
    End,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Token<'a> {
    pub(super) class: Class,
    pub(super) text: &'a str,
    /// Its offset in the expression.
    pub(super) start: usize,
}

pub(super) fn is_word_byte(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || *byte == b'_'
}

/// All tokens; the last one is [`Class::End`].
pub(super) fn tokenize(expression: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut rest = expression.trim_ascii_start();
    while let Some(first) = rest.chars().next() {
        let run = |is_part: fn(&u8) -> bool| 1 + rest.bytes().skip(1).take_while(is_part).count();
        let (class, length) = match first {
            'a'..='z' | 'A'..='Z' => (Class::Word, run(is_word_byte)),
            // A number has no leading zero.
            '0' => (Class::Digits, 1),
            '1'..='9' => (Class::Digits, run(u8::is_ascii_digit)),
            '#' if run(is_word_byte) > 1 => (Class::NamePlaceholder, run(is_word_byte)),
            ':' if run(is_word_byte) > 1 => (Class::ValuePlaceholder, run(is_word_byte)),
            _ if ["<>", "<=", ">="].iter().any(|pair| rest.starts_with(pair)) => (Class::Symbol, 2),
            _ => (Class::Symbol, first.len_utf8()),
        };
        tokens.push(Token { class, text: &rest[..length], start: expression.len() - rest.len() });
        rest = rest[length..].trim_ascii_start();
    }
    tokens.push(Token { class: Class::End, text: "", start: expression.len() });
    tokens
}
