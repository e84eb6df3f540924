//! The flags that etcdctl and etcdutl 3.4 to 3.7 accept for the snapshot verbs.
//!
//! Source: `etcdctl/ctlv3/ctl.go`, `etcdutl/ctl.go` and both `snapshot_command.go` files on etcd's
//! release branches.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use super::values;

/// All flags of etcd's tools that the translation recognizes.
const FLAGS: [Flag; 34] = [
    Flag::new("--endpoints", ValueKind::List, SAVE),
    Flag::new("--discovery-srv", ValueKind::OptionalText, SAVE).short(b'd'),
    Flag::new("--discovery-srv-name", ValueKind::OptionalText, SAVE),
    Flag::new("--insecure-discovery", ValueKind::OnByDefault, SAVE),
    Flag::new("--cacert", ValueKind::Text, SAVE),
    Flag::new("--cert", ValueKind::Text, SAVE),
    Flag::new("--key", ValueKind::Text, SAVE),
    Flag::new("--user", ValueKind::OptionalText, SAVE),
    Flag::new("--password", ValueKind::OptionalText, SAVE),
    Flag::new("--auth-jwt-token", ValueKind::OptionalText, SAVE),
    Flag::new("--dial-timeout", ValueKind::Duration, SAVE),
    Flag::new("--command-timeout", ValueKind::Duration, SAVE),
    Flag::new("--write-out", ValueKind::Text, Scope::Persistent(Verb::Status)).short(b'w'),
    Flag::new("--data-dir", ValueKind::OptionalText, RESTORE),
    Flag::new("--wal-dir", ValueKind::OptionalText, RESTORE),
    Flag::new("--name", ValueKind::Text, RESTORE),
    Flag::new("--initial-cluster", ValueKind::Text, RESTORE),
    Flag::new("--initial-cluster-token", ValueKind::OptionalText, RESTORE),
    Flag::new("--initial-advertise-peer-urls", ValueKind::Text, RESTORE),
    Flag::new("--bump-revision", ValueKind::Integer, RESTORE),
    Flag::new("--mark-compacted", ValueKind::Switch, RESTORE),
    Flag::new("--skip-hash-check", ValueKind::Switch, RESTORE),
    // Two entries, because etcdr's `-h` prints less than its `--help`.
    Flag::new("--help", ValueKind::Switch, Scope::AllVerbs),
    Flag::new("-h", ValueKind::Switch, Scope::AllVerbs).short(b'h'),
    Flag::new("--debug", ValueKind::Switch, Scope::Ignored),
    Flag::new("--hex", ValueKind::Switch, Scope::Ignored),
    // etcdr always verifies certificates, and uses TLS when the endpoint or a TLS flag asks for it.
    Flag::new("--insecure-skip-tls-verify", ValueKind::Switch, Scope::Ignored),
    Flag::new("--insecure-transport", ValueKind::OnByDefault, Scope::Ignored),
    // These tune etcd's gRPC client and bbolt, which etcdr does not use.
    Flag::new("--keepalive-time", ValueKind::Duration, Scope::Ignored),
    Flag::new("--keepalive-timeout", ValueKind::Duration, Scope::Ignored),
    Flag::new("--max-request-bytes", ValueKind::Integer, Scope::Ignored),
    Flag::new("--max-recv-bytes", ValueKind::Integer, Scope::Ignored),
    Flag::new("--initial-memory-map-size", ValueKind::Integer, Scope::Ignored),
    Flag::new("--timeout", ValueKind::Duration, Scope::Ignored),
];

const SAVE: Scope = Scope::Persistent(Verb::Save);
const RESTORE: Scope = Scope::Local(Verb::Restore);

/// A subcommand of `snapshot` that etcdr shares with etcd's tools.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verb {
    Save,
    Status,
    Restore,
}

/// A flag of etcdctl or etcdutl.
#[derive(Debug)]
pub(super) struct Flag {
    /// The name with its dashes.
    pub(super) name: &'static str,
    /// The letter of the short form, if there is one.
    short: Option<u8>,
    kind: ValueKind,
    scope: Scope,
}

/// The effect of one occurrence of a flag on the translated command line.
pub(super) enum Handling {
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
enum ValueKind {
    /// A boolean that defaults to `false`.
    Switch,
    /// A boolean that defaults to `true`.
    OnByDefault,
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
enum Scope {
    /// One verb uses the flag, and the others ignore it.
    Persistent(Verb),
    /// One verb uses the flag, and the others reject it.
    Local(Verb),
    /// Every verb uses the flag.
    AllVerbs,
    /// Every verb accepts the flag and ignores it.
    Ignored,
}

impl Verb {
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

impl Flag {
    const fn new(name: &'static str, kind: ValueKind, scope: Scope) -> Self {
        Self { name, short: None, kind, scope }
    }

    const fn short(self, letter: u8) -> Self {
        Self { short: Some(letter), ..self }
    }

    /// Parses a word as a flag, and returns the flag with its attached value, if any: `--name=a`,
    /// `-wjson`, `-w=json`.
    pub(super) fn parse(word: &OsStr) -> Option<(&'static Self, Option<&OsStr>)> {
        FLAGS.iter().find_map(|flag| {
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
        !matches!(self.kind, ValueKind::Switch | ValueKind::OnByDefault)
    }

    /// Returns the effect of this flag, with `value`, on the command line of `verb`.
    pub(super) fn handling(&self, verb: Verb, value: Option<&OsStr>) -> Handling {
        match (self.scope, self.convert(value)) {
            (_, Handling::Reject) => Handling::Reject,
            (Scope::Local(flag_verb), _) if flag_verb != verb => Handling::Reject,
            (Scope::Persistent(flag_verb), _) if flag_verb != verb => Handling::Ignore,
            (Scope::Ignored, _) => Handling::Ignore,
            (_, converted) => converted,
        }
    }

    /// Converts Go's syntax for a value into etcdr's. A value in another syntax is left to clap,
    /// because etcdr accepts more than Go does: `--bump-revision auto`, `--dial-timeout 1d`.
    fn convert(&self, value: Option<&OsStr>) -> Handling {
        let value = value.unwrap_or(OsStr::new("true"));
        let text = value.to_string_lossy();
        let replace_with = |value: &OsStr| Handling::Replace(Some(self.with_value(value)));

        match self.kind {
            ValueKind::Switch => values::parse_bool(&text).map_or(Handling::Reject, |is_on| {
                Handling::Replace(is_on.then(|| self.name.into()))
            }),
            ValueKind::OnByDefault => values::parse_bool(&text)
                .map_or(Handling::Reject, |is_on| replace_with(is_on.to_string().as_ref())),
            ValueKind::List => Handling::Append(self.with_value(value)),
            ValueKind::OptionalText if value.is_empty() => Handling::Replace(None),
            ValueKind::Text | ValueKind::OptionalText => replace_with(value),
            ValueKind::Integer => match values::parse_integer(&text) {
                Some(number) => replace_with(number.to_string().as_ref()),
                None => replace_with(value),
            },
            ValueKind::Duration => match values::parse_duration(&text) {
                // etcdctl treats zero as no timeout. etcdr always needs one, so use the default.
                Some(duration) if duration.is_zero() => Handling::Replace(None),
                Some(duration) => {
                    replace_with(format!("{}ms", duration.as_nanos().div_ceil(1_000_000)).as_ref())
                }
                None => replace_with(value),
            },
        }
    }

    /// Joins name and value, so that clap accepts a value that starts with a dash.
    fn with_value(&self, value: &OsStr) -> OsString {
        [OsStr::new(self.name), value].join(OsStr::new("="))
    }
}
