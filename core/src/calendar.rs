//! Converts Unix time to calendar dates, for logs, reports and signatures.

use chrono::{Datelike as _, NaiveDate};

/// Year, month and day of a day since 1970. Absurdly late days get the last date that `chrono` has.
#[must_use]
pub fn civil_from_days(days: u64) -> (u64, u64, u64) {
    let date =
        i32::try_from(days).ok().and_then(NaiveDate::from_epoch_days).unwrap_or(NaiveDate::MAX);
    (date.year().unsigned_abs().into(), date.month().into(), date.day().into())
}

/// The day since 1970 of a date, if there is such a date.
#[must_use]
pub fn days_from_civil(year: u64, month: u64, day: u64) -> Option<u64> {
    let date = NaiveDate::from_ymd_opt(
        year.try_into().ok()?,
        month.try_into().ok()?,
        day.try_into().ok()?,
    )?;
    date.to_epoch_days().try_into().ok()
}

/// Seconds since 1970 as RFC 3339 writes them, in UTC.
#[must_use]
pub fn utc(seconds: u64) -> String {
    let (year, month, day) = civil_from_days(seconds / 86_400);
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_day_and_leap_days_have_their_dates() {
        assert_eq!(civil_from_days(0), (1970, 1, 1));
        assert_eq!(civil_from_days(11_015), (2000, 2, 28));
        assert_eq!(civil_from_days(11_016), (2000, 2, 29));
        assert_eq!(civil_from_days(11_017), (2000, 3, 1));
        for days in [0, 11_016, 20_806, 47_482] {
            let (year, month, day) = civil_from_days(days);
            assert_eq!(days_from_civil(year, month, day), Some(days));
        }
        for (year, month, day) in [(2001, 2, 29), (2001, 13, 1), (2001, 1, 0), (1969, 12, 31)] {
            assert_eq!(days_from_civil(year, month, day), None);
        }
        assert_eq!(utc(11_016 * 86_400 - 1), "2000-02-28T23:59:59Z");
    }
}
