//! Parses command-line numbers with units, such as `5k`, `100KB` and `2s`.
//!
//! | kind | units | plain number |
//! |---|---|---|
//! | count | `k`, `M`, `G`: thousands, millions, billions | itself |
//! | bytes | `KB`, `MB`, `GB` of 1000, `KiB`, `MiB`, `GiB` (and `k`, `M`, `G`) of 1024 | bytes |
//! | time | `us`, `ms`, `s`, `min`, `h`, `d` | the flag's own unit |
//!
//! A number may contain a decimal point, underscores, and spaces before the unit: `1.5M`,
//! `100_000`. The result must be an integer in the flag's unit.

use std::ops::RangeInclusive;

use forebay_core::size;

/// What a unit's name stands for.
type Units = fn(&str) -> Option<f64>;

const COUNTS: [(&str, f64); 5] = [("k", 1e3), ("m", 1e6), ("million", 1e6), ("g", 1e9), ("b", 1e9)];
/// In microseconds.
const TIMES: [(&str, f64); 13] = [
    ("us", 1.0),
    ("µs", 1.0),
    ("μs", 1.0),
    ("ms", 1e3),
    ("s", 1e6),
    ("sec", 1e6),
    ("second", 1e6),
    ("seconds", 1e6),
    ("m", 6e7),
    ("min", 6e7),
    ("minutes", 6e7),
    ("h", 3.6e9),
    ("d", 8.64e10),
];

fn counts(unit: &str) -> Option<f64> {
    COUNTS.iter().find(|(name, _)| *name == unit).map(|(_, factor)| *factor)
}

fn sizes(unit: &str) -> Option<f64> {
    size::UNITS.iter().find(|(name, _)| *name == unit).map(|(_, factor)| *factor as f64)
}

fn times(unit: &str) -> Option<f64> {
    TIMES.iter().find(|(name, _)| *name == unit).map(|(_, factor)| *factor)
}

/// A parser of counts, for clap.
pub(crate) fn count(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| whole(text, counts, 1.0, &range, "a number such as 5000, 5k or 1.5M")
}

/// The same for flags that are held in 32 bits.
pub(crate) fn count32(range: RangeInclusive<u32>) -> impl Fn(&str) -> Result<u32, String> + Clone {
    let parse = count(u64::from(*range.start())..=u64::from(*range.end()));
    move |text| parse(text).map(|number| number as u32)
}

/// A parser of sizes in bytes.
pub(crate) fn bytes(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| whole(text, sizes, 1.0, &range, "a number of bytes such as 1000, 100KB or 64KiB")
}

/// The same for flags that are held in 32 bits.
pub(crate) fn bytes32(range: RangeInclusive<u32>) -> impl Fn(&str) -> Result<u32, String> + Clone {
    let parse = bytes(u64::from(*range.start())..=u64::from(*range.end()));
    move |text| parse(text).map(|number| number as u32)
}

/// A parser of sizes in whole MiB.
pub(crate) fn mib(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| whole(text, sizes, 1_048_576.0, &range, "whole MiB such as 512, 512MiB or 2GiB")
}

/// A parser of times in whole minutes.
pub(crate) fn minutes(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| whole(text, times, 6e7, &range, "whole minutes such as 25, 25min or 2h")
}

/// A parser of times in whole seconds.
pub(crate) fn seconds(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| whole(text, times, 1e6, &range, "whole seconds such as 30, 30s or 5min")
}

/// A parser of times in whole milliseconds.
pub(crate) fn millis(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| whole(text, times, 1e3, &range, "milliseconds such as 500, 500ms or 2s")
}

/// A parser of times in whole microseconds.
pub(crate) fn micros(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| whole(text, times, 1.0, &range, "microseconds such as 900, 900us or 2ms")
}

/// Sizes of data sets, in 10^9 bytes, for clap.
pub(crate) fn gigabytes(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(gigabytes) if (0.001..=1000.0).contains(&gigabytes) => Ok(gigabytes),
        _ => Err("expected gigabytes, 0.001 to 1000".to_owned()),
    }
}

/// A multiple of a rate, for clap.
pub(crate) fn factor(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(factor) if (0.1..=100.0).contains(&factor) => Ok(factor),
        _ => Err("expected a factor, 0.1 to 100".to_owned()),
    }
}

/// A time in milliseconds, which need not be whole.
pub(crate) fn fractional_millis(text: &str) -> Option<f64> {
    number(text, times, 1e3)
}

fn whole(
    text: &str,
    units: Units,
    own: f64,
    range: &RangeInclusive<u64>,
    expected: &str,
) -> Result<u64, String> {
    let number = number(text, units, own).ok_or_else(|| format!("expected {expected}"))?;
    let (least, most) = (*range.start(), *range.end());
    // Beyond this a float has gaps; no flag takes as much.
    if !(0.0..=9e15).contains(&number) || !(least..=most).contains(&(number.round() as u64)) {
        return Err(format!("{text} is not in {least}..={most}"));
    }
    match (number - number.round()).abs() < 1e-6 {
        true => Ok(number.round() as u64),
        false => Err(format!("{text} is not a whole number: expected {expected}")),
    }
}

/// What `text` says, in units of `own`; a number without a unit is in those already.
fn number(text: &str, units: Units, own: f64) -> Option<f64> {
    let text: String = text.trim().chars().filter(|letter| *letter != '_').collect();
    let digits = |letter: char| letter.is_ascii_digit() || letter == '.';
    let (number, unit) = text.split_at(text.find(|letter| !digits(letter)).unwrap_or(text.len()));
    let number: f64 = number.parse().ok()?;
    let unit = unit.trim().to_lowercase();
    if unit.is_empty() {
        return Some(number);
    }
    Some(number * units(&unit)? / own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_as_people_write_them() {
        let all = 0..=u64::MAX;
        for (text, number) in [
            ("5000", 5000),
            ("5k", 5000),
            ("1.5M", 1_500_000),
            ("100_000", 100_000),
            ("2 G", 2_000_000_000),
        ] {
            assert_eq!(count(all.clone())(text), Ok(number), "{text}");
        }
        for (text, number) in [("100KB", 100_000), ("100", 100), ("64KiB", 65_536), ("64k", 65_536)]
        {
            assert_eq!(bytes(all.clone())(text), Ok(number), "{text}");
        }
        for (text, number) in [("2s", 2), ("30", 30), ("5min", 300), ("2000ms", 2), ("1h", 3600)] {
            assert_eq!(seconds(all.clone())(text), Ok(number), "{text}");
        }
        assert_eq!(millis(all.clone())("2s"), Ok(2000));
        assert_eq!(micros(all.clone())("2ms"), Ok(2000));
        assert_eq!(count32(1..=10)("10"), Ok(10));
        assert_eq!(mib(all.clone())("2GiB"), Ok(2048));
        assert_eq!(mib(all.clone())("512"), Ok(512));
        assert_eq!(minutes(all.clone())("2h"), Ok(120));
        assert_eq!(fractional_millis("0.5"), Some(0.5));
        assert_eq!(fractional_millis("2s"), Some(2000.0));
    }

    #[test]
    fn what_is_no_number_says_what_is_expected() {
        let all = 0..=u64::MAX;
        for text in ["", "k", "-5", "5x", "1.2.3", "0x10", "5kk", "NaN", "1e6"] {
            let words = count(all.clone())(text).unwrap_err();
            assert!(words.contains("5k"), "{text}: {words}");
        }
        assert!(seconds(all.clone())("500ms").unwrap_err().contains("not a whole number"));
        assert!(bytes(1..=390_000)("1MB").unwrap_err().contains("not in 1..=390000"));
        assert!(count(1..=5)("99999999999999999999").unwrap_err().contains("not in"));
    }
}
