//! Reads and writes numbers as decimal text.
//!
//! The byte form has its digits in pairs already, so no conversion to or from a binary integer is needed, which is
//! what libraries for numbers speed up.

use core::fmt;
use core::str::FromStr;

use super::{Number, NumberError, NumberRef, PAIRS_MAX, Pairs, pack};

/// The zeros that a number of ordinary length is written over.
const SHORT_BYTES: usize = 32;
/// The same for any number: a sign, `0.`, and the zeros and the pairs of the smallest magnitude.
const TEXT_BYTES_MAX: usize = 3 + 2 * (64 + PAIRS_MAX);

/// The two digits of each pair. A byte that is no pair has zero bytes instead.
static DIGITS: [[u8; 2]; 256] = {
    let (mut digits, mut pair) = ([[0; 2]; 256], 0);
    while pair < 100 {
        digits[pair as usize] = [b'0' + pair / 10, b'0' + pair % 10];
        pair += 1;
    }
    digits
};

impl NumberRef<'_> {
    /// Appends DynamoDB's form of the number with these bytes: plain digits, no exponent, no needless zeros.
    ///
    /// The bytes need not be validated. None if they stand for no digits; `out` then ends with garbage.
    #[inline]
    pub fn write_text(bytes: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let (pairs, start) = (NumberRef(bytes).pairs()?, out.len());
        match pairs.text_bytes_max() {
            ..=SHORT_BYTES => out.extend_from_slice(&[b'0'; SHORT_BYTES]),
            _ if pairs.bytes.is_empty() => out.push(b'0'),
            bytes => out.resize(start + bytes, b'0'),
        }
        let length = pairs.write_over_zeros(&mut out[start..])?;
        out.truncate(start + length);
        Some(())
    }
}

impl Pairs<'_> {
    #[inline(always)]
    fn text_bytes_max(self) -> usize {
        3 + 2 * (self.before_point.unsigned_abs() as usize + self.bytes.len())
    }

    /// Returns the text's length.
    #[inline(always)]
    fn write_over_zeros(self, text: &mut [u8]) -> Option<usize> {
        let Some(&last) = self.bytes.last() else { return (!self.is_negative).then_some(1) };
        let (mut point, mut fraction) = (usize::from(self.is_negative), self.bytes);
        if self.is_negative {
            text[0] = b'-';
        }
        let mut zeros = 0;
        if self.before_point > 0 {
            let count = self.before_point as usize;
            let (whole, rest) = self.bytes.split_at(count.min(self.bytes.len()));
            let [tens, ones] = DIGITS[usize::from(self.value(whole[0]))];
            let has_tens = usize::from(tens > b'0');
            (text[point], text[point + has_tens]) = (tens, ones);
            (ones != 0).then_some(())?;
            self.write_pairs(&whole[1..], &mut text[point + has_tens + 1..])?;
            (point, fraction) = (point + has_tens + 2 * count - 1, rest);
            if fraction.is_empty() {
                return Some(point);
            }
        } else {
            (point, zeros) = (point + 1, 2 * self.before_point.unsigned_abs() as usize);
        }
        text[point] = b'.';
        let start = point + 1 + zeros;
        self.write_pairs(fraction, &mut text[start..])?;
        let ends_in_zero = DIGITS[usize::from(self.value(last))][1] == b'0';
        Some(start + 2 * fraction.len() - usize::from(ends_in_zero))
    }

    #[inline(always)]
    fn write_pairs(self, bytes: &[u8], text: &mut [u8]) -> Option<()> {
        for (byte, place) in bytes.iter().zip(text.as_chunks_mut().0) {
            *place = DIGITS[usize::from(self.value(*byte))];
            (*place != [0; 2]).then_some(())?;
        }
        Some(())
    }
}

impl fmt::Display for NumberRef<'_> {
    /// See [`NumberRef::write_text`].
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = [b'0'; TEXT_BYTES_MAX];
        let length =
            self.pairs().and_then(|it| it.write_over_zeros(&mut text)).ok_or(fmt::Error)?;
        f.write_str(core::str::from_utf8(&text[..length]).map_err(|_| fmt::Error)?)
    }
}

impl FromStr for Number {
    type Err = NumberError;

    /// `[+-] digits [. digits] [(e|E) [+-] digits]`, with at least one digit before or after the
    /// point. Zeros at either end do not count as digits.
    fn from_str(text: &str) -> Result<Number, NumberError> {
        let error_at = |rest: &[u8]| NumberError::NotANumber { offset: text.len() - rest.len() };
        let (negative, rest) = split_sign(text.as_bytes());
        let (whole, rest) = split_digits(rest);
        let (fraction, rest) = rest.strip_prefix(b".").map_or((&[][..], rest), split_digits);
        let exponent = match rest {
            _ if whole.is_empty() && fraction.is_empty() => return Err(error_at(rest)),
            [] => 0,
            [b'e' | b'E', rest @ ..] => parse_exponent(rest).map_err(error_at)?,
            _ => return Err(error_at(rest)),
        };
        pack(negative, whole, fraction, exponent)
    }
}

/// The error is the text from the first unexpected byte on.
fn parse_exponent(text: &[u8]) -> Result<i64, &[u8]> {
    let (negative, rest) = split_sign(text);
    let (digits, rest) = split_digits(rest);
    if digits.is_empty() || !rest.is_empty() {
        return Err(rest);
    }
    let push =
        |value: i64, digit: &u8| value.saturating_mul(10).saturating_add((digit - b'0').into());
    let value = digits.iter().fold(0, push);
    Ok(if negative { -value } else { value })
}

/// Whether the text is negative, and what follows its sign.
#[inline(always)]
fn split_sign(text: &[u8]) -> (bool, &[u8]) {
    match text {
        [sign @ (b'+' | b'-'), rest @ ..] => (*sign == b'-', rest),
        _ => (false, text),
    }
}

#[inline(always)]
fn split_digits(text: &[u8]) -> (&[u8], &[u8]) {
    text.split_at(text.iter().position(|it| !it.is_ascii_digit()).unwrap_or(text.len()))
}
