//! etcd versions: the exact versions that servers report, and the minor versions that a restore can
//! target.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Notice, NoticeKind};

mod behavior;

pub use behavior::Behavior;

/// The version that an etcd server or binary reports, such as `3.5.30`. A suffix such as `-rc.1` or
/// `+git` is ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EtcdVersion {
    /// The major version, which is 3 for every supported etcd.
    pub major: u16,
    /// The minor version, such as 5 in `3.5.30`.
    pub minor: u16,
    /// The patch version, such as 30 in `3.5.30`.
    pub patch: u16,
}

impl EtcdVersion {
    /// Returns `true` for a 3.x version that is newer than every [`TargetVersion`].
    #[must_use]
    pub const fn is_untested(self) -> bool {
        self.major == 3 && self.minor > TargetVersion::NEWEST.minor()
    }

    /// Returns a note if this version [is untested](Self::is_untested).
    #[must_use]
    pub fn untested_note(self) -> Option<Notice> {
        self.is_untested().then(|| NoticeKind::EtcdUntestedVersion.with(self.describe_untested()))
    }

    /// Says that etcdr has not been tested with this minor version.
    #[must_use]
    pub fn describe_untested(self) -> String {
        format!(
            "this release of etcdr is tested up to etcd {}, and not with {}.{}",
            TargetVersion::NEWEST,
            self.major,
            self.minor
        )
    }
}

/// An error from parsing an etcd version that is not of the form `major.minor.patch`.
#[derive(Debug, thiserror::Error)]
#[error("invalid etcd version {0:?}: expected a value such as 3.5.30")]
pub struct ParseVersionError(String);

impl FromStr for EtcdVersion {
    type Err = ParseVersionError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid_version = || ParseVersionError(text.chars().take(40).collect());
        let without_suffix =
            text.trim_start_matches('v').split(['-', '+']).next().unwrap_or_default();
        let mut parts = without_suffix.split('.').map(str::parse::<u16>);
        let mut next_part = || parts.next().and_then(Result::ok);

        let version = Self {
            major: next_part().ok_or_else(invalid_version)?,
            minor: next_part().ok_or_else(invalid_version)?,
            patch: next_part().unwrap_or(0),
        };
        if parts.next().is_some() { Err(invalid_version()) } else { Ok(version) }
    }
}

impl fmt::Display for EtcdVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// The etcd minor version that a restored data directory is written for.
///
/// The default works with all supported versions: it omits anything that an older server would
/// reject, and newer servers upgrade the data at their first start.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
pub enum TargetVersion {
    /// etcd 3.4
    #[serde(rename = "3.4")]
    V3_4,
    /// etcd 3.5
    #[serde(rename = "3.5")]
    V3_5,
    /// etcd 3.6
    #[serde(rename = "3.6")]
    V3_6,
    /// etcd 3.7
    #[serde(rename = "3.7")]
    V3_7,
}

impl TargetVersion {
    /// All supported target versions, oldest first.
    pub const ALL: [Self; 4] = [Self::V3_4, Self::V3_5, Self::V3_6, Self::V3_7];

    /// The newest version whose formats are known.
    pub const NEWEST: Self = Self::V3_7;

    /// Returns the minor version number.
    #[must_use]
    pub const fn minor(self) -> u16 {
        match self {
            Self::V3_4 => 4,
            Self::V3_5 => 5,
            Self::V3_6 => 6,
            Self::V3_7 => 7,
        }
    }
}

impl From<TargetVersion> for EtcdVersion {
    fn from(target: TargetVersion) -> Self {
        Self { major: 3, minor: target.minor(), patch: 0 }
    }
}

impl fmt::Display for TargetVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "3.{}", self.minor())
    }
}

/// An error from parsing a version that is not a supported restore target.
#[derive(Debug, thiserror::Error)]
#[error("unsupported etcd version {0:?}: expected 3.4, 3.5, 3.6 or 3.7")]
pub struct ParseTargetError(String);

impl FromStr for TargetVersion {
    type Err = ParseTargetError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::ALL
            .into_iter()
            .find(|target| target.to_string() == text)
            .ok_or_else(|| ParseTargetError(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_parse_as_servers_print_them() {
        let cases = [
            ("3.4.23", "3.4.23"),
            ("v3.6.14", "3.6.14"),
            ("3.7.0-rc.1", "3.7.0"),
            ("3.6", "3.6.0"),
        ];
        for (text, expected) in cases {
            assert_eq!(text.parse::<EtcdVersion>().unwrap().to_string(), expected);
        }

        for text in ["", "3", "a.b.c", "3.5.1.2", "99999999.1.1"] {
            assert!(text.parse::<EtcdVersion>().is_err(), "{text:?}");
        }
    }
}
