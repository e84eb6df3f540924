//! Periods for which data is kept, and the spellings of them that have two meanings.
//!
//! In restic and Borg, the `m` of `6m` and `5m7d3h` means months. Next to counts such as
//! `keep_daily: 14`, a number without a unit looks like days. Both mistakes lose backups. Such a
//! period still parses, so that a configuration file with one does not stop backups.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::{Config, Problem};
use crate::units::{Span, UnitError, duration_parts, impl_unit_serde};

/// A duration for which data is kept. Check [`Period::ambiguity`] before you delete anything.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Period {
    span: Span,
    ambiguity: Option<Box<AmbiguousPeriod>>,
}

/// A period with an `m` that may be months, or with a number without a unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AmbiguousPeriod {
    /// The period as the user wrote it.
    pub text: String,
    /// The longer and the shorter meaning.
    pub meanings: [PeriodMeaning; 2],
}

/// One way to read an [`AmbiguousPeriod`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeriodMeaning {
    /// The unit, such as `months`.
    pub unit: &'static str,
    /// The period with that unit spelled out, such as `6mo`.
    pub spelling: String,
}

impl Period {
    /// Returns the length of the period. An ambiguous one has its shorter meaning.
    #[must_use]
    pub const fn span(&self) -> Span {
        self.span
    }

    /// Like [`Period::span`], but an ambiguous period has its longer meaning.
    #[must_use]
    pub fn longest_span(&self) -> Span {
        match self.ambiguity() {
            // The spelling is valid, so it can only be too long.
            Some(found) => found.meanings[0].spelling.parse().unwrap_or(Span(Duration::MAX)),
            None => self.span,
        }
    }

    /// Returns the two meanings of the period, or `None` if it has only one.
    #[must_use]
    pub fn ambiguity(&self) -> Option<&AmbiguousPeriod> {
        self.ambiguity.as_deref()
    }
}

impl From<Span> for Period {
    fn from(span: Span) -> Self {
        Self { span, ambiguity: None }
    }
}

impl FromStr for Period {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        let span: Span = text.parse()?;
        if span.0.is_zero() {
            return Ok(span.into());
        }
        Ok(Self { span, ambiguity: AmbiguousPeriod::find(text).map(Box::new) })
    }
}

impl fmt::Display for Period {
    /// Writes text that parses to the same period. Clear minutes become seconds, because earlier
    /// versions read stored policies and do not accept `min`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(ambiguity) = &self.ambiguity {
            return f.write_str(&ambiguity.text);
        }
        let text = self.span.to_string();
        if AmbiguousPeriod::find(&text).is_some() {
            return write!(f, "{}s", self.span.0.as_secs_f64());
        }
        f.write_str(&text)
    }
}

impl_unit_serde!(Period, "Period", "a duration with a unit, such as 90min, 12h, 30d or 6mo", "30d");

impl AmbiguousPeriod {
    /// Returns the meanings of the valid duration `text`, if it has two.
    fn find(text: &str) -> Option<Self> {
        let parts: Vec<_> = duration_parts(text).collect();
        let units: Vec<_> = parts.iter().map(|(_, unit)| *unit).collect();
        let mut unclear: Vec<_> = (0..units.len()).map(|at| may_be_months(&units, at)).collect();
        let meanings = if unclear.contains(&true) {
            [("months", "mo"), ("minutes", "min")]
        } else if units.contains(&"") {
            unclear = units.iter().map(|unit| unit.is_empty()).collect();
            [("days", "d"), ("seconds", "s")]
        } else {
            return None;
        };

        let meanings = meanings.map(|(unit, suffix)| {
            let mut spelling = String::new();
            for ((number, written), is_unclear) in parts.iter().zip(&unclear) {
                spelling.push_str(number);
                spelling.push_str(if *is_unclear { suffix } else { written });
            }
            PeriodMeaning { unit, spelling }
        });
        Some(Self { text: text.trim().to_owned(), meanings })
    }

    /// Returns the problem of the setting at `path`, which has this period.
    #[must_use]
    pub fn to_problem(&self, path: &str) -> Problem {
        let [long, short] = &self.meanings;
        let text = format!(
            "`{}` is ambiguous; write `{}` for {}, or `{}` for {}",
            self.text, long.spelling, long.unit, short.spelling, short.unit
        );
        Problem::new(path, text)
    }
}

/// Returns `true` if the unit at `index` is an `m` that may mean months. It means minutes only as
/// part of a clock's reading, as in `1h30m` or `30m0s`, and only if no longer unit follows.
fn may_be_months(units: &[&str], index: usize) -> bool {
    let Some((&"m", later)) = units.get(index..).and_then(<[_]>::split_first) else { return false };
    let has_clock_unit = units.contains(&"h") || units.contains(&"s");
    !has_clock_unit || later.iter().any(|unit| ["y", "mo", "w", "d", "h"].contains(unit))
}

impl Config {
    /// Returns the ambiguous periods that stop the pruning of the selected repository.
    #[must_use]
    pub fn ambiguous_periods(&self) -> Vec<Problem> {
        let within = self.retention.keep_within.as_ref().and_then(Period::ambiguity);
        let within = within.map(|period| period.to_problem("retention.keep_within"));
        let changes = self.stream.keep.ambiguity().map(|period| period.to_problem("stream.keep"));
        within.into_iter().chain(changes).collect()
    }

    /// Returns every ambiguous period, each with its effect.
    #[must_use]
    pub fn all_ambiguous_periods(&self) -> Vec<Problem> {
        const NO_PRUNING: &str = "backups continue, but pruning is refused";
        const LONGER_APPLIES: &str = "the longer period applies";

        let mut settings = vec![
            ("retention.keep_within".to_owned(), self.retention.keep_within.as_ref(), NO_PRUNING),
            ("stream.keep".to_owned(), Some(&self.stream.keep), NO_PRUNING),
        ];
        for (index, replica) in self.repositories.iter().enumerate() {
            let path = format!("repositories[{index}]");
            let within = replica.retention.keep_within.as_ref();
            settings.push((format!("{path}.retention.keep_within"), within, NO_PRUNING));
            settings.push((format!("{path}.since"), Some(&replica.since), LONGER_APPLIES));
        }

        let mut problems = Vec::new();
        for (path, period, effect) in settings {
            if let Some(ambiguity) = period.and_then(Period::ambiguity) {
                let Problem { path, what } = ambiguity.to_problem(&path);
                problems.push(Problem { path, what: format!("{what}. Until then, {effect}") });
            }
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::config::{Runner, resolve};

    #[test]
    fn only_possible_months_and_bare_numbers_are_ambiguous() {
        let cases: [(&str, &[&str]); 18] = [
            ("5m7d3h", &["5mo7d3h", "5min7d3h"]),
            ("2y5m7d3h", &["2y5mo7d3h", "2y5min7d3h"]),
            ("5m3h", &["5mo3h", "5min3h"]),
            ("5m1w0s", &["5mo1w0s", "5min1w0s"]),
            ("5m3h20m", &["5mo3h20m", "5min3h20m"]),
            ("7d3h5m", &[]),
            ("6m", &["6mo", "6min"]),
            ("1y6m", &["1y6mo", "1y6min"]),
            (" 30 ", &["30d", "30s"]),
            ("1w3", &["1w3d", "1w3s"]),
            ("6mo", &[]),
            ("6min", &[]),
            ("360s", &[]),
            ("1d6min500ms", &[]),
            ("1h30m", &[]),
            ("30m0s", &[]),
            ("1y2w3d4h", &[]),
            ("0", &[]),
        ];
        for (text, expected) in cases {
            let period: Period = text.parse().unwrap();
            let meanings = period.ambiguity().into_iter().flat_map(|found| &found.meanings);
            let spellings: Vec<_> = meanings.map(|meaning| meaning.spelling.as_str()).collect();
            assert_eq!(spellings, expected, "{text}");
            let longest = expected.first().unwrap_or(&text);
            assert_eq!(Ok(period.longest_span()), longest.parse(), "{text}");
            for spelling in spellings {
                assert_eq!(spelling.parse::<Period>().unwrap().ambiguity(), None, "{spelling}");
            }

            let stored = period.to_string();
            assert!(!stored.contains("min"), "{stored}");
            assert_eq!(stored.parse(), Ok(period), "{text} is stored as {stored}");
        }
    }

    #[test]
    fn file_with_ambiguous_periods_is_valid_and_each_is_found() {
        let document = json!({
            "repository": {"url": "s3://one"},
            "retention": {"keep_within": 30, "keep_daily": 14},
            "stream": {"keep": "60m", "interval": "1m"},
            "repositories": [
                {"name": "a", "url": "s3://a", "since": "6m", "retention": {"keep_within": "3min"}},
                {"name": "b", "url": "s3://b", "retention": {"keep_within": "3m"}},
            ],
        });
        for runner in [Runner::Agent, Runner::Command] {
            let problems = resolve(document.clone(), &[], runner).unwrap().all_ambiguous_periods();
            let paths: Vec<_> = problems.iter().map(|problem| problem.path.as_str()).collect();
            let replica = "repositories[1].retention.keep_within";
            let since = "repositories[0].since";
            assert_eq!(paths, ["retention.keep_within", "stream.keep", since, replica]);
        }
    }
}
