//! Parses and formats durations as Go does: `300ms`, `1h30m`, `1.5s`, `5m0s`; `0` needs no unit. Reads the wall clock,
//! in the registry's unit of time.

use std::fmt::{self, Display, Formatter};
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The longest duration in Go, 292 years, which is also nsqlookupd's limit.
const MAX_NANOS: u128 = i64::MAX as u128;

/// Begins like nsqlookupd's error for an invalid duration.
const PARSE_ERROR: &str = "parse error: write a number with a unit, like 300ms, 45s or 1h30m";

const NANOS_PER_DAY: u128 = 24 * 3_600 * 1_000_000_000;

/// Parses one duration.
/// Errors begin with `parse error`, as in Go's flag package.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    parse_units(text, unit_nanos)
}

/// Parses a duration that may also have days and weeks, like `30d`.
pub(crate) fn parse_duration_with_days(text: &str) -> Result<Duration, String> {
    let parsed = parse_units(text, |unit| match unit {
        "d" => Some(NANOS_PER_DAY),
        "w" => Some(7 * NANOS_PER_DAY),
        unit => unit_nanos(unit),
    });
    parsed.map_err(|error| error.replace("1h30m", "30d"))
}

fn parse_units(text: &str, unit_nanos: fn(&str) -> Option<u128>) -> Result<Duration, String> {
    if text.starts_with('-') && text != "-0" {
        return Err("parse error: a duration cannot be negative".into());
    }
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    if digits == "0" {
        return Ok(Duration::ZERO);
    }
    let mut rest = digits;
    let mut nanos: u128 = 0;
    while !rest.is_empty() {
        let (number, after_number) = split_where(rest, |c| !c.is_ascii_digit() && c != '.');
        let (unit, after_unit) = split_where(after_number, |c| c.is_ascii_digit() || c == '.');
        let part =
            multiply_decimal(number, unit_nanos(unit).ok_or(PARSE_ERROR)?).ok_or(PARSE_ERROR)?;
        nanos = nanos.saturating_add(part);
        rest = after_unit;
    }
    if digits.is_empty() || nanos > MAX_NANOS {
        return Err(PARSE_ERROR.into());
    }
    u64::try_from(nanos)
        .map(Duration::from_nanos)
        .map_err(|_| PARSE_ERROR.into())
}

/// Formats a duration as Go's `Duration.String` does.
pub(crate) fn format_duration(duration: Duration) -> String {
    GoDuration(duration).to_string()
}

/// Displays a duration as Go's `Duration.String` does.
pub(crate) struct GoDuration(pub(crate) Duration);

impl Display for GoDuration {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let GoDuration(duration) = self;
        let (seconds, nanos) = (duration.as_secs(), u64::from(duration.subsec_nanos()));
        let (hours, minutes) = (seconds / 3_600, seconds / 60 % 60);
        if hours > 0 {
            write!(out, "{hours}h")?;
        }
        if seconds >= 60 {
            write!(out, "{minutes}m")?;
        }
        let (whole, mut fraction, mut digits, unit) = match (seconds, nanos) {
            (0, 1..1_000) => (nanos, 0, 0, "ns"),
            (0, 1_000..1_000_000) => (nanos / 1_000, nanos % 1_000, 3, "\u{b5}s"),
            (0, 1_000_000..) => (nanos / 1_000_000, nanos % 1_000_000, 6, "ms"),
            _ => (seconds % 60, nanos, 9, "s"),
        };
        if fraction == 0 {
            return write!(out, "{whole}{unit}");
        }
        while fraction % 10 == 0 {
            fraction /= 10;
            digits -= 1;
        }
        write!(out, "{whole}.{fraction:0digits$}{unit}")
    }
}

/// Parses a range like `300ms..600ms`. The start must be at least 1ms, and the end must be later.
pub(crate) fn parse_range(text: &str) -> Result<Range<Duration>, String> {
    let example = "must be a range from shortest to longest, like 300ms..600ms";
    let (start, end) = text.split_once("..").ok_or(example)?;
    let start = parse_duration(start.trim()).map_err(|_| example)?;
    let end = parse_duration(end.trim()).map_err(|_| example)?;
    if start < Duration::from_millis(1) || end < start + Duration::from_millis(1) {
        return Err(format!(
            "the first must be at least 1ms, and shorter than the second: {example}"
        ));
    }
    Ok(start..end)
}

fn split_where(text: &str, ends: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(ends).unwrap_or(text.len()))
}

fn unit_nanos(unit: &str) -> Option<u128> {
    Some(match unit {
        "ns" => 1,
        // The micro sign and the Greek letter look the same.
        "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60 * 1_000_000_000,
        "h" => 3_600 * 1_000_000_000,
        _ => return None,
    })
}

/// Multiplies a decimal number by a unit. `1.5`, `1.` and `.5` are valid, `.` is not.
fn multiply_decimal(number: &str, unit: u128) -> Option<u128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() || fraction.contains('.') {
        return None;
    }
    let whole: u128 = if whole.is_empty() {
        0
    } else {
        whole.parse().ok()?
    };
    let mut product = whole.checked_mul(unit)?;
    let mut scale = unit;
    for digit in fraction.bytes() {
        scale /= 10;
        let digit = char::from(digit).to_digit(10)?;
        product = product.checked_add(u128::from(digit) * scale)?;
    }
    Some(product)
}

/// Returns the wall clock in milliseconds since the Unix epoch; 0 for earlier times.
pub(crate) fn unix_millis() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    to_millis(since.unwrap_or_default())
}

/// Converts a duration to whole milliseconds.
pub(crate) fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_durations_are_parsed() {
        for (text, nanos) in [
            ("0", 0),
            ("+0", 0),
            ("-0", 0),
            ("1h30m", 5_400_000_000_000),
            (".5s", 500_000_000),
            ("1.s", 1_000_000_000),
            ("+45s", 45_000_000_000),
            ("2us", 2_000),
            ("2\u{b5}s", 2_000),
            ("2\u{3bc}s", 2_000),
            ("1s1s", 2_000_000_000),
            ("1m1ms1ns", 60_001_000_001),
            ("0.0000000001s", 0),
            ("9223372036854775807ns", u64::MAX / 2),
        ] {
            let expected = Ok(Duration::from_nanos(nanos));
            assert_eq!(parse_duration(text), expected, "{text}");
        }
    }

    #[test]
    fn days_and_weeks_are_accepted() {
        let hours = |hours: u64| Ok(Duration::from_secs(hours * 3_600));
        assert_eq!(parse_duration_with_days("30d"), hours(720));
        assert_eq!(parse_duration_with_days("1w1d12h"), hours(204));
        let error = parse_duration_with_days("30 days").unwrap_err();
        assert!(error.ends_with("45s or 30d"), "{error}");
    }

    #[test]
    fn durations_are_formatted_as_in_go() {
        for (nanos, text) in [
            (0, "0s"),
            (1, "1ns"),
            (1_000, "1\u{b5}s"),
            (12_345, "12.345\u{b5}s"),
            (300_000_000, "300ms"),
            (1_234_567, "1.234567ms"),
            (1_000_000_000, "1s"),
            (1_500_000_000, "1.5s"),
            (60_000_000_000, "1m0s"),
            (300_000_000_000, "5m0s"),
            (3_600_000_000_000, "1h0m0s"),
            (5_400_000_000_001, "1h30m0.000000001s"),
        ] {
            let duration = Duration::from_nanos(nanos);
            assert_eq!(format_duration(duration), text);
            assert_eq!(parse_duration(text), Ok(duration));
        }
    }

    #[test]
    fn invalid_durations_are_rejected() {
        for text in [
            "",
            "+",
            "-",
            "5",
            "soon",
            "5 s",
            "1d",
            ".s",
            "1..5s",
            "s",
            "1s5",
            "-5s",
            " 5s",
            "5s ",
            "\u{665}s",
            "1e3s",
            "9223372036854775808ns",
            "300000h300000000000h",
            "340282366920938463463374607431768211456h",
        ] {
            let error = parse_duration(text).expect_err(text);
            assert!(error.starts_with("parse error"), "{text}: {error}");
        }
    }

    #[test]
    fn ranges_are_parsed_and_validated() {
        let millis = Duration::from_millis;
        assert_eq!(parse_range("300ms..600ms"), Ok(millis(300)..millis(600)));
        assert_eq!(parse_range("1s .. 2s"), Ok(millis(1000)..millis(2000)));
        for text in [
            "",
            "300ms",
            "600ms..300ms",
            "1s..1s",
            "0..1s",
            "a..b",
            "1s..2s..3s",
            "1s-2s",
        ] {
            let error = parse_range(text).expect_err(text);
            assert!(error.contains("300ms..600ms"), "{text}: {error}");
        }
    }
}
