//! The flags that etcdctl and etcdutl 3.4 to 3.7 accept for the snapshot verbs.
//!
//! Source: `etcdctl/ctlv3/ctl.go`, `etcdutl/ctl.go` and both `snapshot_command.go` files on etcd's
//! release branches.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use super::values;

/// All flags of etcd's tools that the translation recognizes.
const ETCDCTL_FLAGS: [EtcdctlFlag; 34] = [
    EtcdctlFlag::new("--endpoints", FlagValueKind::List, USED_BY_SAVE),
    EtcdctlFlag::new("--discovery-srv", FlagValueKind::OptionalText, USED_BY_SAVE).short(b'd'),
    EtcdctlFlag::new("--discovery-srv-name", FlagValueKind::OptionalText, USED_BY_SAVE),
    EtcdctlFlag::new("--insecure-discovery", FlagValueKind::BoolDefaultTrue, USED_BY_SAVE),
    EtcdctlFlag::new("--insecure-skip-tls-verify", FlagValueKind::BoolDefaultFalse, USED_BY_SAVE),
    EtcdctlFlag::new("--insecure-transport", FlagValueKind::BoolDefaultTrue, USED_BY_SAVE),
    EtcdctlFlag::new("--cacert", FlagValueKind::Text, USED_BY_SAVE),
    EtcdctlFlag::new("--cert", FlagValueKind::Text, USED_BY_SAVE),
    EtcdctlFlag::new("--key", FlagValueKind::Text, USED_BY_SAVE),
    EtcdctlFlag::new("--user", FlagValueKind::OptionalText, USED_BY_SAVE),
    EtcdctlFlag::new("--password", FlagValueKind::OptionalText, USED_BY_SAVE),
    EtcdctlFlag::new("--auth-jwt-token", FlagValueKind::OptionalText, USED_BY_SAVE),
    EtcdctlFlag::new("--dial-timeout", FlagValueKind::Duration, USED_BY_SAVE),
    EtcdctlFlag::new("--command-timeout", FlagValueKind::Duration, USED_BY_SAVE),
    EtcdctlFlag::new(
        "--write-out",
        FlagValueKind::Text,
        FlagScope::UsedBy(SnapshotSubcommand::Status),
    )
    .short(b'w'),
    EtcdctlFlag::new("--data-dir", FlagValueKind::OptionalText, RESTORE_ONLY),
    EtcdctlFlag::new("--wal-dir", FlagValueKind::OptionalText, RESTORE_ONLY),
    EtcdctlFlag::new("--name", FlagValueKind::Text, RESTORE_ONLY),
    EtcdctlFlag::new("--initial-cluster", FlagValueKind::Text, RESTORE_ONLY),
    EtcdctlFlag::new("--initial-cluster-token", FlagValueKind::OptionalText, RESTORE_ONLY),
    EtcdctlFlag::new("--initial-advertise-peer-urls", FlagValueKind::Text, RESTORE_ONLY),
    EtcdctlFlag::new("--bump-revision", FlagValueKind::Integer, RESTORE_ONLY),
    EtcdctlFlag::new("--mark-compacted", FlagValueKind::BoolDefaultFalse, RESTORE_ONLY),
    EtcdctlFlag::new("--skip-hash-check", FlagValueKind::BoolDefaultFalse, RESTORE_ONLY),
    // Two entries, because etcdr's `-h` prints less than its `--help`.
    EtcdctlFlag::new("--help", FlagValueKind::BoolDefaultFalse, FlagScope::AllSubcommands),
    EtcdctlFlag::new("-h", FlagValueKind::BoolDefaultFalse, FlagScope::AllSubcommands).short(b'h'),
    EtcdctlFlag::new("--debug", FlagValueKind::BoolDefaultFalse, FlagScope::Ignored),
    EtcdctlFlag::new("--hex", FlagValueKind::BoolDefaultFalse, FlagScope::Ignored),
    // These tune etcd's gRPC client and bbolt, which etcdr does not use.
    EtcdctlFlag::new("--keepalive-time", FlagValueKind::Duration, FlagScope::Ignored),
    EtcdctlFlag::new("--keepalive-timeout", FlagValueKind::Duration, FlagScope::Ignored),
    EtcdctlFlag::new("--max-request-bytes", FlagValueKind::Integer, FlagScope::Ignored),
    EtcdctlFlag::new("--max-recv-bytes", FlagValueKind::Integer, FlagScope::Ignored),
    EtcdctlFlag::new("--initial-memory-map-size", FlagValueKind::Integer, FlagScope::Ignored),
    EtcdctlFlag::new("--timeout", FlagValueKind::Duration, FlagScope::Ignored),
];

const USED_BY_SAVE: FlagScope = FlagScope::UsedBy(SnapshotSubcommand::Save);
const RESTORE_ONLY: FlagScope = FlagScope::AcceptedOnlyBy(SnapshotSubcommand::Restore);

/// A subcommand of `snapshot` that etcdr shares with etcd's tools.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SnapshotSubcommand {
    Save,
    Status,
    Restore,
}

/// A flag of etcdctl or etcdutl.
#[derive(Debug)]
pub(super) struct EtcdctlFlag {
    /// The name with its dashes.
    pub(super) name: &'static str,
    /// The letter of the short form, if there is one.
    short: Option<u8>,
    value_kind: FlagValueKind,
    scope: FlagScope,
}

/// The effect of one occurrence of a flag on the translated command line.
pub(super) enum FlagTranslation {
    /// The flag is dropped.
    Ignore,
    /// The words are passed on unchanged, so that clap reports the error.
    Reject,
    /// The argument is added to those from earlier occurrences of the flag.
    Append(OsString),
    /// The argument replaces those from earlier occurrences of the flag. `None` selects the
    /// default.
    Replace(Option<OsString>),
}

/// The type of a flag's value.
#[derive(Debug, Clone, Copy)]
enum FlagValueKind {
    /// A boolean that defaults to `false`.
    BoolDefaultFalse,
    /// A boolean that defaults to `true`.
    BoolDefaultTrue,
    Text,
    /// Text for which the empty string means "not set".
    OptionalText,
    /// A repeatable flag whose values accumulate.
    List,
    Integer,
    Duration,
}

/// The verbs to which a flag applies.
#[derive(Debug, Clone, Copy)]
enum FlagScope {
    /// One verb uses the flag, and the others ignore it.
    UsedBy(SnapshotSubcommand),
    /// One verb uses the flag, and the others reject it.
    AcceptedOnlyBy(SnapshotSubcommand),
    /// Every verb uses the flag.
    AllSubcommands,
    /// Every verb accepts the flag and ignores it.
    Ignored,
}

impl SnapshotSubcommand {
    /// Finds the verb by an unambiguous prefix, as cobra does.
    pub(super) fn from_prefix(prefix: &str) -> Option<Self> {
        let verbs = [Self::Save, Self::Status, Self::Restore].into_iter();
        let mut matching = verbs.filter(|verb| verb.name().starts_with(prefix));
        matching.next().filter(|_| matching.next().is_none())
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Save => "save",
            Self::Status => "status",
            Self::Restore => "restore",
        }
    }
}

impl EtcdctlFlag {
    const fn new(name: &'static str, value_kind: FlagValueKind, scope: FlagScope) -> Self {
        Self { name, short: None, value_kind, scope }
    }

    const fn short(self, letter: u8) -> Self {
        Self { short: Some(letter), ..self }
    }

    /// Parses a word as a flag, and returns the flag with its attached value, if any: `--name=a`,
    /// `-wjson`, `-w=json`.
    pub(super) fn parse(word: &OsStr) -> Option<(&'static Self, Option<&OsStr>)> {
        ETCDCTL_FLAGS.iter().find_map(|flag| {
            let (rest, is_short) = match word.as_bytes() {
                [b'-', letter, rest @ ..] if Some(*letter) == flag.short => (rest, true),
                long => (long.strip_prefix(flag.name.as_bytes())?, false),
            };
            let value = match rest {
                [] => None,
                [b'=', value @ ..] => Some(value),
                value if is_short && flag.takes_value() => Some(value),
                _ => return None,
            };
            Some((flag, value.map(OsStr::from_bytes)))
        })
    }

    /// Returns `true` if the next word is the flag's value when none is attached.
    pub(super) const fn takes_value(&self) -> bool {
        !matches!(self.value_kind, FlagValueKind::BoolDefaultFalse | FlagValueKind::BoolDefaultTrue)
    }

    /// Returns the effect of this flag, with `value`, on the command line of `verb`.
    pub(super) fn translate(
        &self,
        verb: SnapshotSubcommand,
        value: Option<&OsStr>,
    ) -> FlagTranslation {
        match (self.scope, self.convert_go_value(value)) {
            (_, FlagTranslation::Reject) => FlagTranslation::Reject,
            (FlagScope::AcceptedOnlyBy(flag_verb), _) if flag_verb != verb => {
                FlagTranslation::Reject
            }
            (FlagScope::UsedBy(flag_verb), _) if flag_verb != verb => FlagTranslation::Ignore,
            (FlagScope::Ignored, _) => FlagTranslation::Ignore,
            (_, converted) => converted,
        }
    }

    /// Converts Go's syntax for a value into etcdr's. A value in another syntax is left to clap,
    /// because etcdr accepts more than Go does: `--bump-revision auto`, `--dial-timeout 1d`.
    fn convert_go_value(&self, value: Option<&OsStr>) -> FlagTranslation {
        let value = value.unwrap_or(OsStr::new("true"));
        let text = value.to_string_lossy();
        let replace_with =
            |value: &OsStr| FlagTranslation::Replace(Some(self.join_with_value(value)));

        match self.value_kind {
            FlagValueKind::BoolDefaultFalse => values::parse_go_bool(&text)
                .map_or(FlagTranslation::Reject, |is_on| {
                    FlagTranslation::Replace(is_on.then(|| self.name.into()))
                }),
            FlagValueKind::BoolDefaultTrue => values::parse_go_bool(&text)
                .map_or(FlagTranslation::Reject, |is_on| replace_with(is_on.to_string().as_ref())),
            FlagValueKind::List => FlagTranslation::Append(self.join_with_value(value)),
            FlagValueKind::OptionalText if value.is_empty() => FlagTranslation::Replace(None),
            FlagValueKind::Text | FlagValueKind::OptionalText => replace_with(value),
            FlagValueKind::Integer => match values::parse_go_integer(&text) {
                Some(number) => replace_with(number.to_string().as_ref()),
                None => replace_with(value),
            },
            FlagValueKind::Duration => match values::parse_go_duration(&text) {
                // etcdctl treats zero as no timeout. etcdr always needs one, so use the default.
                Some(duration) if duration.is_zero() => FlagTranslation::Replace(None),
                Some(duration) => {
                    replace_with(format!("{}ms", duration.as_nanos().div_ceil(1_000_000)).as_ref())
                }
                None => replace_with(value),
            },
        }
    }

    /// Joins name and value, so that clap accepts a value that starts with a dash.
    fn join_with_value(&self, value: &OsStr) -> OsString {
        [OsStr::new(self.name), value].join(OsStr::new("="))
    }
}
