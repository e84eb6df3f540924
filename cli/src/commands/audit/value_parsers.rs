//! Parses the values of `--sample`, `--max-bytes` and `--seed`.

use etcdr_schemas::report::AuditSample;
use etcdr_schemas::units::{Size, UnitError};

/// Parses a sample size: a percentage such as `10%` or `0.5%`, or a number of snapshots.
pub(super) fn parse_audit_sample(text: &str) -> Result<AuditSample, String> {
    let invalid =
        || format!("expected a percentage such as 10% or a number of snapshots, found {text:?}");
    let Some(percent) = text.strip_suffix('%') else {
        return match text.parse::<u64>() {
            Ok(count) if count > 0 => Ok(AuditSample::Count(count)),
            _ => Err(invalid()),
        };
    };

    let (whole, tenth) = percent.split_once('.').unwrap_or((percent, "0"));
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !is_digits(whole) || !is_digits(tenth) || tenth.len() != 1 {
        return Err(invalid());
    }

    let whole: u32 = whole.parse().map_err(|_| invalid())?;
    let tenth: u32 = tenth.parse().map_err(|_| invalid())?;
    let per_mille = whole.saturating_mul(10).saturating_add(tenth);
    if (1..=1_000).contains(&per_mille) {
        Ok(AuditSample::PerMille(per_mille))
    } else {
        Err(invalid())
    }
}

/// Parses a size such as `50GiB`, `50GB` or `1024` into bytes.
pub(super) fn parse_size(text: &str) -> Result<u64, UnitError> {
    text.parse().map(|Size(bytes)| bytes)
}

/// Parses a seed of 1 to 16 hex digits, as printed in an audit report.
pub(super) fn parse_sampling_seed(text: &str) -> Result<u64, String> {
    let is_hex =
        (1..=16).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let value = is_hex.then(|| u64::from_str_radix(text, 16).ok()).flatten();
    value.ok_or_else(|| format!("expected up to 16 hex digits, found {text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_is_percentage_or_count() {
        let valid_cases = [
            ("10%", AuditSample::PerMille(100)),
            ("0.5%", AuditSample::PerMille(5)),
            ("100%", AuditSample::PerMille(1_000)),
            ("3", AuditSample::Count(3)),
        ];
        for (text, expected) in valid_cases {
            assert_eq!(parse_audit_sample(text).unwrap(), expected, "{text}");
        }
        for text in ["", "0", "0%", "101%", "-1", "%", "1.25%", "x%", ".5%", "1.%", "99999999999%"]
        {
            assert!(parse_audit_sample(text).is_err(), "{text}");
        }
    }

    #[test]
    fn size_accepts_binary_and_decimal_units() {
        let valid_cases = [
            ("0", 0),
            ("50GiB", 50 << 30),
            ("5gb", 5_000_000_000),
            ("7 KiB", 7_168),
            ("2T", 2 << 40),
            ("1.5GiB", 3 << 29),
        ];
        for (text, expected) in valid_cases {
            assert_eq!(parse_size(text).unwrap(), expected, "{text}");
        }
        for text in ["", "GiB", "-1", "1,5GiB", "5 bits", "99999999TiB"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn seed_is_up_to_16_hex_digits() {
        assert_eq!(parse_sampling_seed("00000000000000ff").unwrap(), 255);
        for text in ["", "0x1", "12345678901234567", "g"] {
            assert!(parse_sampling_seed(text).is_err(), "{text}");
        }
    }
}
