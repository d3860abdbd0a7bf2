//! Duration parsing and formatting.

use std::time::Duration;

use redlock_core::input;

/// Parses a duration with a unit.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    let text = input::trim(text);
    let has_no_unit = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    if has_no_unit {
        return Err(format!(
            "missing unit: use {text}s for seconds, {text}ms for milliseconds"
        ));
    }
    // humantime reads this unit as months.
    if text
        .split(|c: char| !c.is_alphabetic())
        .any(|unit| unit == "M")
    {
        return Err("the unit M is ambiguous: use m for minutes, or write months".to_owned());
    }
    humantime::parse_duration(text)
        .map_err(|error| format!("{error}; expected a duration such as 500ms, 10s or \"1m 30s\""))
}

/// Formats a duration for a message, in whole milliseconds.
pub(crate) fn display(duration: Duration) -> String {
    humantime::format_duration(Duration::from_millis(as_millis(duration))).to_string()
}

/// Converts a duration to milliseconds for JSON output.
pub(crate) fn as_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_requires_unit() {
        assert_eq!(parse("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(parse("10s"), Ok(Duration::from_secs(10)));
        assert_eq!(parse("1m 30s"), Ok(Duration::from_secs(90)));
        for number in ["10", "0", "1.5"] {
            let error = parse(number).unwrap_err();
            assert!(error.contains(&format!("{number}s for seconds")), "{error}");
        }
        for invalid in ["", "s", "10 lightyears", "-1s", "99999999999999999999s"] {
            let error = parse(invalid).unwrap_err();
            assert!(error.contains("such as 500ms"), "{invalid}: {error}");
        }
    }

    #[test]
    fn duration_is_rounded_down_to_milliseconds() {
        assert_eq!(display(Duration::from_micros(90_001_999)), "1m 30s 1ms");
        assert_eq!(as_millis(Duration::MAX), u64::MAX);
    }
}
