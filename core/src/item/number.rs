//! DynamoDB's numbers: exact decimals with 38 significant digits.
//!
//! The range is zero and the magnitudes 1E-130 ..= 9.99...E+125. A number is kept in its stored
//! form, a few bytes whose `memcmp` order is the numeric order. Comparison, hashing, set membership
//! and sort keys therefore need no decoding; only arithmetic and printing do.
//!
//! # Byte form
//!
//! A magnitude is written in base 100, as `p0.p1p2... x 100^x` with `1 <= p0 <= 99`. So x runs from
//! -65 to 62, which makes 128 exponents. Together with the sign, they use all 256 values of the
//! first byte.
//!
//! ```text
//! positive   [0x80 + x+65]  p0 p1 p2 ...                 last pair is not 0     2..=21 bytes
//! zero       [0x80]                                      a prefix, so it sorts before them
//! negative   [0x7f - x-65]  254-p0 254-p1 ...  0xff      greater magnitude sorts first
//!                                                                               3..=22 bytes
//!      0x00 ........ 0x7f | 0x80 ........ 0xff
//!      -9.9E125   -1E-130 | 0, 1E-130 ... 9.9E125
//! ```
//!
//! A positive number that is a prefix of another is smaller, as in `memcmp`. For negative numbers,
//! the closing 0xff reverses that, because it is above every complemented pair. The form is unique,
//! because leading and trailing zeros are never stored. The idea comes from Oracle's NUMBER and
//! SQLite 4's key encoding.
//!
//! Arithmetic is exact or fails. Like DynamoDB, it never rounds.

use core::cmp::Ordering;
use core::fmt;
use core::hash::{Hash, Hasher};

use crate::limits::NUMBER_DIGITS_MAX;

/// Longest byte form.
pub const NUMBER_BYTES_MAX: usize = 22;
/// Decimal exponent of the smallest magnitude, 1E-130.
pub const EXPONENT_MIN: i32 = -130;
/// Decimal exponent of the largest magnitude, 9.99E+125.
pub const EXPONENT_MAX: i32 = 125;

const ZERO: u8 = 0x80;
const PAIR_EXPONENT_BIAS: i32 = 0x80 + 65;
const PAIRS_MAX: usize = 20;
const COMPLEMENT: u8 = 254;
const NEGATIVE_END: u8 = 0xff;

// Both ends of the exponent range land on the ends of the first byte.
const _: () = assert!(EXPONENT_MIN.div_euclid(2) + PAIR_EXPONENT_BIAS == 0x80);
const _: () = assert!(EXPONENT_MAX.div_euclid(2) + PAIR_EXPONENT_BIAS == 0xff);
// 38 digits that start in the middle of a pair fill 20 pairs; then exponent and end.
const _: () = assert!(NUMBER_DIGITS_MAX / 2 + 1 == PAIRS_MAX && PAIRS_MAX + 2 == NUMBER_BYTES_MAX);

/// Why a text, a byte string or a sum is not a number. The caller's value must change; no retry
/// helps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NumberError {
    /// The text is not a decimal number.
    #[error("not a number: unexpected text at offset {offset}")]
    NotANumber {
        /// Where it stops being one.
        offset: usize,
    },
    /// More than 38 significant digits.
    #[error("more than 38 significant digits")]
    TooManyDigits,
    /// Magnitude of 1E+126 or more.
    #[error("number overflow: magnitude larger than 9.9999999999999999999999999999999999999E+125")]
    Overflow,
    /// Magnitude under 1E-130, but not zero.
    #[error("number underflow: magnitude smaller than 1E-130")]
    Underflow,
    /// Bytes that are not the canonical form of any number.
    #[error("not the canonical byte form of a number")]
    NotCanonical,
}

/// A decimal number of up to 38 digits, inline.
#[derive(Clone, Copy)]
pub struct Number {
    length: u8,
    bytes: [u8; NUMBER_BYTES_MAX],
}

/// A number's canonical bytes inside an item.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NumberRef<'a>(&'a [u8]);

/// A number taken apart into its digits of base 100. Zero has none.
#[derive(Clone, Copy)]
struct Pairs<'a> {
    is_negative: bool,
    /// As they are stored.
    bytes: &'a [u8],
    /// The pairs before the decimal point. If it is negative, so many pairs of zeros follow the point.
    before_point: i32,
}

impl Pairs<'_> {
    #[inline(always)]
    fn value(self, byte: u8) -> u8 {
        if self.is_negative { COMPLEMENT.wrapping_sub(byte) } else { byte }
    }

    /// The integer that up to nine of the pairs make up.
    fn join(self, bytes: &[u8]) -> u64 {
        bytes.iter().fold(0, |high, byte| high * 100 + u64::from(self.value(*byte)))
    }
}

impl Number {
    /// Zero.
    pub const ZERO: Number = {
        let mut bytes = [0; NUMBER_BYTES_MAX];
        bytes[0] = ZERO;
        Number { length: 1, bytes }
    };

    /// The order-preserving canonical form.
    #[inline]
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }

    /// Reads the canonical form.
    pub fn from_bytes(bytes: &[u8]) -> Result<Number, NumberError> {
        check(bytes)?;
        Ok(Number::copy(bytes))
    }

    /// The number as a view.
    #[inline]
    #[must_use]
    pub fn as_ref(&self) -> NumberRef<'_> {
        NumberRef(self.as_bytes())
    }

    /// `coefficient x 10^exponent`, negated on demand.
    pub fn from_parts(
        negative: bool,
        coefficient: u128,
        exponent: i32,
    ) -> Result<Number, NumberError> {
        // Nineteen digits at a time, because 128-bit division is slow.
        const PART: u128 = 10u128.pow(19);
        let mut digits = [0u8; 40];
        let mut start = digits.len();
        let mut rest = coefficient;
        while rest > 0 {
            let last = rest < PART;
            let (higher, mut part) =
                if last { (0, rest as u64) } else { (rest / PART, (rest % PART) as u64) };
            let part_start = start.saturating_sub(19);
            while part > 0 || (!last && start > part_start) {
                start -= 1;
                digits[start] = b'0' + (part % 10) as u8;
                part /= 10;
            }
            rest = higher;
        }
        pack(negative, &digits[start..], &[], exponent.into())
    }

    /// The exact sum.
    pub fn checked_add(&self, other: &Number) -> Result<Number, NumberError> {
        let (a_negative, a, a_exponent) = self.as_ref().parts();
        let (b_negative, b, b_exponent) = other.as_ref().parts();
        if a == 0 {
            return Ok(*other);
        }
        if b == 0 {
            return Ok(*self);
        }
        // Bring both to the lower exponent. The lower one's last digit is not zero, so the sum has
        // a digit in that place. If the scaled coefficient overflows 128 bits (3.4E38), the sum,
        // which differs by less than 1E38, has more than 38 digits down to that place.
        let exponent = a_exponent.min(b_exponent);
        let a = scale(a, a_exponent - exponent).ok_or(NumberError::TooManyDigits)?;
        let b = scale(b, b_exponent - exponent).ok_or(NumberError::TooManyDigits)?;
        let (negative, sum) = if a_negative == b_negative {
            (a_negative, a.checked_add(b).ok_or(NumberError::TooManyDigits)?)
        } else if a >= b {
            (a_negative, a - b)
        } else {
            (b_negative, b - a)
        };
        Number::from_parts(negative, sum, exponent)
    }

    /// The exact difference.
    pub fn checked_sub(&self, other: &Number) -> Result<Number, NumberError> {
        self.checked_add(&other.negated())
    }

    /// The number with the other sign.
    #[must_use]
    pub fn negated(&self) -> Number {
        let length = usize::from(self.length);
        let mut negated = *self;
        if length == 1 {
            return negated;
        }
        negated.bytes[0] = !self.bytes[0];
        if self.is_negative() {
            negated.bytes[length - 1] = 0;
            negated.length -= 1;
        } else {
            negated.bytes[length] = NEGATIVE_END;
            negated.length += 1;
        }
        let pairs_end = length.min(usize::from(negated.length));
        for pair in &mut negated.bytes[1..pairs_end] {
            *pair = COMPLEMENT - *pair;
        }
        negated
    }

    /// True below zero.
    #[must_use]
    pub fn is_negative(&self) -> bool {
        self.bytes[0] < ZERO
    }

    /// True for zero.
    #[must_use]
    pub fn is_zero(&self) -> bool {
        self.length == 1
    }

    /// The value, if it is whole and fits.
    #[must_use]
    pub fn to_i64(&self) -> Option<i64> {
        let (negative, magnitude) = self.as_ref().whole()?;
        let magnitude = i128::try_from(magnitude).ok()?;
        i64::try_from(if negative { -magnitude } else { magnitude }).ok()
    }

    /// The value, if it is whole, not negative, and fits.
    #[must_use]
    pub fn to_u64(&self) -> Option<u64> {
        let (negative, magnitude) = self.as_ref().whole()?;
        if negative { None } else { u64::try_from(magnitude).ok() }
    }

    fn copy(canonical: &[u8]) -> Number {
        let mut bytes = [0; NUMBER_BYTES_MAX];
        bytes[..canonical.len()].copy_from_slice(canonical);
        Number { length: canonical.len() as u8, bytes }
    }
}

impl<'a> NumberRef<'a> {
    /// A view of bytes, if they are the canonical form of a number.
    pub fn validate(bytes: &'a [u8]) -> Result<NumberRef<'a>, NumberError> {
        check(bytes)?;
        Ok(NumberRef(bytes))
    }

    /// A view of bytes that were validated earlier.
    #[inline]
    #[must_use]
    pub fn trusted(bytes: &'a [u8]) -> NumberRef<'a> {
        NumberRef(bytes)
    }

    /// The order-preserving canonical form.
    #[inline]
    #[must_use]
    pub fn as_bytes(&self) -> &'a [u8] {
        self.0
    }

    /// The number itself.
    #[must_use]
    pub fn to_number(&self) -> Number {
        Number::copy(self.0)
    }

    /// None if the bytes are empty, or a negative number lacks its end.
    #[inline(always)]
    fn pairs(self) -> Option<Pairs<'a>> {
        let (is_negative, first, bytes) = match self.0 {
            [first @ ZERO..=u8::MAX, bytes @ ..] => (false, *first, bytes),
            [first, bytes @ .., NEGATIVE_END] => (true, !*first, bytes),
            _ => return None,
        };
        Some(Pairs { is_negative, bytes, before_point: i32::from(first) - PAIR_EXPONENT_BIAS + 1 })
    }

    /// Rounds its first nine pairs to f64 and that to f32, alike on every CPU. None if it is too large.
    pub(crate) fn to_f32(self) -> Option<f32> {
        static POWERS: [f64; 80] = {
            let (mut powers, mut at) = ([1.0; 80], 1);
            while at < powers.len() {
                powers[at] = powers[at - 1] * 100.0;
                at += 1;
            }
            powers
        };
        let pairs = self.pairs()?;
        let (negative, bytes) = (pairs.is_negative, &pairs.bytes[..pairs.bytes.len().min(9)]);
        let whole = pairs.join(bytes) as f64;
        let exponent = pairs.before_point - bytes.len() as i32;
        let power = POWERS[exponent.unsigned_abs() as usize];
        let magnitude = if exponent < 0 { whole / power } else { whole * power } as f32;
        magnitude.is_finite().then_some(if negative { -magnitude } else { magnitude })
    }

    /// Sign, coefficient and the exponent of its last digit.
    fn parts(&self) -> (bool, u128, i32) {
        let pairs = self.pairs().expect("the number was validated");
        let Some((&last, rest)) = pairs.bytes.split_last() else { return (false, 0, 0) };
        // Nine pairs at a time, because 128-bit multiplication is slow.
        let rest = rest.chunks(9).fold(0, |high, low| {
            high * u128::from(100u64.pow(low.len() as u32)) + u128::from(pairs.join(low))
        });
        let (last, exponent) =
            (pairs.value(last), 2 * (pairs.before_point - pairs.bytes.len() as i32));
        match last % 10 {
            0 => (pairs.is_negative, rest * 10 + u128::from(last / 10), exponent + 1),
            _ => (pairs.is_negative, rest * 100 + u128::from(last), exponent),
        }
    }

    fn whole(&self) -> Option<(bool, u128)> {
        let (negative, coefficient, exponent) = self.parts();
        if exponent < 0 { None } else { Some((negative, scale(coefficient, exponent)?)) }
    }
}

fn scale(coefficient: u128, by: i32) -> Option<u128> {
    coefficient.checked_mul(10u128.checked_pow(by as u32)?)
}

/// Builds the byte form of `whole.fraction x 10^exponent`. Both parts are ASCII digits.
#[inline(always)]
fn pack(
    negative: bool,
    mut whole: &[u8],
    mut fraction: &[u8],
    exponent: i64,
) -> Result<Number, NumberError> {
    while let [b'0', rest @ ..] = whole {
        whole = rest;
    }
    while let [rest @ .., b'0'] = fraction {
        fraction = rest;
    }
    // Of the first digit that is not zero.
    let mut exponent = exponent.saturating_add(whole.len() as i64 - 1);
    while let ([], [b'0', rest @ ..]) = (whole, fraction) {
        (fraction, exponent) = (rest, exponent.saturating_sub(1));
    }
    while let ([rest @ .., b'0'], []) = (whole, fraction) {
        whole = rest;
    }
    match whole.len() + fraction.len() {
        0 => return Ok(Number::ZERO),
        count if count > NUMBER_DIGITS_MAX => return Err(NumberError::TooManyDigits),
        _ if exponent > EXPONENT_MAX.into() => return Err(NumberError::Overflow),
        _ if exponent < EXPONENT_MIN.into() => return Err(NumberError::Underflow),
        _ => {}
    }
    let mut bytes = [0u8; NUMBER_BYTES_MAX];
    let first = ((exponent as i32).div_euclid(2) + PAIR_EXPONENT_BIAS) as u8;
    bytes[0] = if negative { !first } else { first };
    let mut length = 1;
    let mut push = |tens: u8, ones: u8| {
        let pair = (tens & 15) * 10 + (ones & 15);
        bytes[length] = if negative { COMPLEMENT - pair } else { pair };
        length += 1;
    };
    // The tens of a pair whose ones have not been read yet.
    let mut begun = (exponent % 2 == 0).then_some(0);
    for mut digits in [whole, fraction] {
        if let (Some(tens), [ones, rest @ ..]) = (begun, digits) {
            push(tens, *ones);
            (digits, begun) = (rest, None);
        }
        while let [tens, ones, rest @ ..] = digits {
            push(*tens, *ones);
            digits = rest;
        }
        begun = begun.or(digits.first().copied());
    }
    if let Some(tens) = begun {
        push(tens, 0);
    }
    if negative {
        bytes[length] = NEGATIVE_END;
        length += 1;
    }
    Ok(Number { length: length as u8, bytes })
}

/// Whether bytes are the canonical form of a number.
pub(crate) fn check(bytes: &[u8]) -> Result<(), NumberError> {
    let (pairs, complement) = match bytes {
        [ZERO] => return Ok(()),
        [first, pairs @ ..] if *first >= ZERO => (pairs, 0),
        [_, pairs @ .., NEGATIVE_END] => (pairs, COMPLEMENT),
        _ => return Err(NumberError::NotCanonical),
    };
    if pairs.is_empty() || pairs.len() > PAIRS_MAX {
        return Err(NumberError::NotCanonical);
    }
    let pair_of = |byte: u8| if complement == 0 { byte } else { complement.wrapping_sub(byte) };
    let (first, last) = (pair_of(pairs[0]), pair_of(pairs[pairs.len() - 1]));
    if first == 0 || last == 0 || pairs.iter().any(|&byte| pair_of(byte) > 99) {
        return Err(NumberError::NotCanonical);
    }
    let digits = 2 * pairs.len() - usize::from(first < 10) - usize::from(last.is_multiple_of(10));
    if digits > NUMBER_DIGITS_MAX { Err(NumberError::NotCanonical) } else { Ok(()) }
}

impl fmt::Debug for NumberRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl fmt::Display for Number {
    /// DynamoDB's form: plain digits, no exponent, no needless zeros.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.as_ref(), f)
    }
}

impl fmt::Debug for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl Default for Number {
    fn default() -> Number {
        Number::ZERO
    }
}

impl PartialEq for Number {
    fn eq(&self, other: &Number) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for Number {}

impl PartialOrd for Number {
    fn partial_cmp(&self, other: &Number) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Number {
    fn cmp(&self, other: &Number) -> Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl Hash for Number {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

macro_rules! from_integer {
    ($($integer:ty),*) => {$(
        impl From<$integer> for Number {
            fn from(value: $integer) -> Number {
                let magnitude = i128::from(value).unsigned_abs();
                Number::from_parts(i128::from(value) < 0, magnitude, 0)
                    .expect("20 digits without exponent are in range")
            }
        }
    )*};
}
from_integer!(i32, u32, i64, u64);

mod text;

#[cfg(test)]
mod tests;
