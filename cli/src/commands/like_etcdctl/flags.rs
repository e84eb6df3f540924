//! The flags that etcdctl and etcdutl 3.4 to 3.7 accept for the snapshot verbs.
//!
//! Source: `etcdctl/ctlv3/ctl.go`, `etcdutl/ctl.go` and both `snapshot_command.go` files on etcd's
//! release branches.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use super::values;

const FLAGS: [Flag; 34] = [
    Flag::new("--endpoints", Kind::List, SAVE),
    Flag::new("--discovery-srv", Kind::OptionalText, SAVE).short(b'd'),
    Flag::new("--discovery-srv-name", Kind::OptionalText, SAVE),
    Flag::new("--insecure-discovery", Kind::OnByDefault, SAVE),
    Flag::new("--cacert", Kind::Text, SAVE),
    Flag::new("--cert", Kind::Text, SAVE),
    Flag::new("--key", Kind::Text, SAVE),
    Flag::new("--user", Kind::OptionalText, SAVE),
    Flag::new("--password", Kind::OptionalText, SAVE),
    Flag::new("--auth-jwt-token", Kind::OptionalText, SAVE),
    Flag::new("--dial-timeout", Kind::Duration, SAVE),
    Flag::new("--command-timeout", Kind::Duration, SAVE),
    Flag::new("--write-out", Kind::Text, Scope::Persistent(Verb::Status)).short(b'w'),
    Flag::new("--data-dir", Kind::OptionalText, RESTORE),
    Flag::new("--wal-dir", Kind::OptionalText, RESTORE),
    Flag::new("--name", Kind::Text, RESTORE),
    Flag::new("--initial-cluster", Kind::Text, RESTORE),
    Flag::new("--initial-cluster-token", Kind::OptionalText, RESTORE),
    Flag::new("--initial-advertise-peer-urls", Kind::Text, RESTORE),
    Flag::new("--bump-revision", Kind::Integer, RESTORE),
    Flag::new("--mark-compacted", Kind::Switch, RESTORE),
    Flag::new("--skip-hash-check", Kind::Switch, RESTORE),
    // Two entries, because etcdr's `-h` prints less than its `--help`.
    Flag::new("--help", Kind::Switch, Scope::AllVerbs),
    Flag::new("-h", Kind::Switch, Scope::AllVerbs).short(b'h'),
    Flag::new("--debug", Kind::Switch, Scope::Ignored),
    Flag::new("--hex", Kind::Switch, Scope::Ignored),
    // etcdr always verifies certificates, and uses TLS when the endpoint or a TLS flag asks for it.
    Flag::new("--insecure-skip-tls-verify", Kind::Switch, Scope::Ignored),
    Flag::new("--insecure-transport", Kind::OnByDefault, Scope::Ignored),
    // These tune etcd's gRPC client and bbolt, which etcdr does not use.
    Flag::new("--keepalive-time", Kind::Duration, Scope::Ignored),
    Flag::new("--keepalive-timeout", Kind::Duration, Scope::Ignored),
    Flag::new("--max-request-bytes", Kind::Integer, Scope::Ignored),
    Flag::new("--max-recv-bytes", Kind::Integer, Scope::Ignored),
    Flag::new("--initial-memory-map-size", Kind::Integer, Scope::Ignored),
    Flag::new("--timeout", Kind::Duration, Scope::Ignored),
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
    short: Option<u8>,
    kind: Kind,
    scope: Scope,
}

/// The effect of one occurrence of a flag on the translated command line.
pub(super) enum Handling {
    Ignore,
    /// The words stay as typed, so that clap reports the error.
    Reject,
    /// An argument in addition to earlier occurrences.
    Append(OsString),
    /// An argument in place of earlier occurrences. `None` selects the default.
    Replace(Option<OsString>),
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    Switch,
    OnByDefault,
    Text,
    /// Text for which the empty string means "not set".
    OptionalText,
    List,
    Integer,
    Duration,
}

#[derive(Debug, Clone, Copy)]
enum Scope {
    /// One verb uses the flag, and the others ignore it.
    Persistent(Verb),
    /// One verb uses the flag, and the others reject it.
    Local(Verb),
    AllVerbs,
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
    const fn new(name: &'static str, kind: Kind, scope: Scope) -> Self {
        Self { name, short: None, kind, scope }
    }

    const fn short(self, letter: u8) -> Self {
        Self { short: Some(letter), ..self }
    }

    /// Finds the flag in a word, with the value that is attached to it: `--name=a`, `-wjson`,
    /// `-w=json`.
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

    /// Whether the next word is the value when none is attached.
    pub(super) const fn takes_value(&self) -> bool {
        !matches!(self.kind, Kind::Switch | Kind::OnByDefault)
    }

    pub(super) fn handling(&self, verb: Verb, value: Option<&OsStr>) -> Handling {
        match (self.scope, self.convert(value)) {
            (_, Handling::Reject) => Handling::Reject,
            (Scope::Local(own), _) if own != verb => Handling::Reject,
            (Scope::Persistent(own), _) if own != verb => Handling::Ignore,
            (Scope::Ignored, _) => Handling::Ignore,
            (_, converted) => converted,
        }
    }

    /// Converts Go's syntax for a value into etcdr's. A value in another syntax is left to clap,
    /// because etcdr accepts more than Go does: `--bump-revision auto`, `--dial-timeout 1d`.
    fn convert(&self, value: Option<&OsStr>) -> Handling {
        let value = value.unwrap_or(OsStr::new("true"));
        let text = value.to_string_lossy();
        let set = |value: &OsStr| Handling::Replace(Some(self.with_value(value)));

        match self.kind {
            Kind::Switch => values::parse_bool(&text).map_or(Handling::Reject, |is_on| {
                Handling::Replace(is_on.then(|| self.name.into()))
            }),
            Kind::OnByDefault => values::parse_bool(&text)
                .map_or(Handling::Reject, |is_on| set(is_on.to_string().as_ref())),
            Kind::List => Handling::Append(self.with_value(value)),
            Kind::OptionalText if value.is_empty() => Handling::Replace(None),
            Kind::Text | Kind::OptionalText => set(value),
            Kind::Integer => match values::parse_integer(&text) {
                Some(number) => set(number.to_string().as_ref()),
                None => set(value),
            },
            Kind::Duration => match values::parse_duration(&text) {
                // To etcdctl, zero means no timeout. Every call of etcdr has one.
                Some(duration) if duration.is_zero() => Handling::Replace(None),
                Some(duration) => {
                    set(format!("{}ms", duration.as_nanos().div_ceil(1_000_000)).as_ref())
                }
                None => set(value),
            },
        }
    }

    /// Joins name and value, so that clap accepts a value that starts with a dash.
    fn with_value(&self, value: &OsStr) -> OsString {
        [OsStr::new(self.name), value].join(OsStr::new("="))
    }
}
