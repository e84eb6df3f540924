//! Go's syntax for booleans, integers and durations in flags.

use std::time::Duration;

const NANOSECONDS_PER_UNIT: [(&str, f64); 8] = [
    ("ns", 1.0),
    ("us", 1e3),
    ("\u{b5}s", 1e3),
    ("\u{3bc}s", 1e3),
    ("ms", 1e6),
    ("s", 1e9),
    ("m", 60e9),
    ("h", 3600e9),
];

/// Parses a boolean as Go's `strconv.ParseBool` does.
pub(in crate::commands) fn parse_go_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parses an integer as Go's `strconv.ParseUint` does with base 0: a prefix selects the base, and
/// underscores separate digits.
pub(super) fn parse_go_integer(text: &str) -> Option<u64> {
    let text = text.replace('_', "").to_ascii_lowercase();
    let prefixed =
        [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8)].into_iter().find_map(|(prefix, radix)| {
            Some((text.strip_prefix(prefix).filter(|rest| !rest.is_empty())?, radix))
        });
    let (digits, radix) = prefixed.unwrap_or((&text, 10));
    u64::from_str_radix(digits, radix).ok()
}

/// Parses a duration as Go's `time.ParseDuration` does, except that a negative one becomes zero.
pub(super) fn parse_go_duration(text: &str) -> Option<Duration> {
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    if rest == "0" {
        return Some(Duration::ZERO);
    }

    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut nanoseconds = 0.0;
    loop {
        let (number, tail) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let (_, factor) = NANOSECONDS_PER_UNIT.iter().find(|(name, _)| *name == unit)?;
        nanoseconds += number.parse::<f64>().ok()? * factor;
        rest = tail;
        if rest.is_empty() {
            break;
        }
    }

    let seconds = if text.starts_with('-') { 0.0 } else { nanoseconds / 1e9 };
    Duration::try_from_secs_f64(seconds).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_have_the_base_of_their_prefix() {
        let cases = [
            ("0", Some(0)),
            ("1_000_000", Some(1_000_000)),
            ("0X1f", Some(31)),
            ("0b101", Some(5)),
            ("0o17", Some(15)),
            ("017", Some(15)),
            ("", None),
            ("0x", None),
            ("09", None),
            ("-1", None),
            ("99999999999999999999", None),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_go_integer(text), expected, "{text:?}");
        }
    }

    #[test]
    fn durations_follow_go_syntax() {
        let cases = [
            ("0", Some(0)),
            ("-5s", Some(0)),
            ("+1m30s", Some(90_000_000)),
            (".5s", Some(500_000)),
            ("7\u{b5}s", Some(7)),
            ("2000ns", Some(2)),
            ("", None),
            ("5", None),
            ("s", None),
            ("1d", None),
            ("1.2.3s", None),
            ("99999999999999999999999h", None),
        ];
        for (text, microseconds) in cases {
            assert_eq!(
                parse_go_duration(text),
                microseconds.map(Duration::from_micros),
                "{text:?}"
            );
        }
    }
}
