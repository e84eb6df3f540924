//! Translates a command line of etcdctl or etcdutl into etcdr's grammar.
//!
//! For `snapshot save`, `status` and `restore`, these tools (through cobra and pflag) accept a flag
//! in any position and any number of times, values that start with a dash, and abbreviated command
//! names. Every other command line is left unchanged, so other commands still reject these flags.

mod flags;
mod values;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use clap::{Arg, Command};
use flags::{EtcdctlFlag, FlagTranslation, SnapshotSubcommand};
pub(super) use values::parse_go_bool;

/// One argument of the command line, with its value if it is a flag.
enum ArgumentToken<'a> {
    /// An argument that is not a flag.
    Positional(&'a OsString),
    /// A flag of etcdctl or etcdutl. Only a boolean flag has no value.
    EtcdctlFlag { flag: &'static EtcdctlFlag, value: Option<&'a OsStr>, words: &'a [OsString] },
    /// Any other flag, or `--` and all that follows it.
    PassThrough(&'a [OsString]),
}

impl<'a> ArgumentToken<'a> {
    /// Returns the original command-line words that make up this token.
    const fn words(&self) -> &'a [OsString] {
        match self {
            Self::Positional(word) => std::slice::from_ref(*word),
            Self::EtcdctlFlag { words, .. } | Self::PassThrough(words) => words,
        }
    }
}

/// Rewrites a command line into the form that clap parses. `words[0]` is the program name.
pub(crate) fn translate_etcdctl_args(grammar: &Command, words: Vec<OsString>) -> Vec<OsString> {
    let Some((program, arguments)) = words.split_first() else { return words };
    let tokens = tokenize(grammar, arguments);
    let Some((verb, [noun_index, verb_index])) = find_snapshot_subcommand(&tokens) else {
        return words;
    };

    let mut before_verb = vec![program.clone()];
    let mut after_verb = Vec::new();
    let mut settings: Vec<(&EtcdctlFlag, Option<OsString>)> = Vec::new();
    for (index, token) in tokens.iter().enumerate() {
        let ArgumentToken::EtcdctlFlag { flag, value, words } = token else {
            if index != noun_index && index != verb_index {
                let destination =
                    if index < verb_index { &mut before_verb } else { &mut after_verb };
                destination.extend_from_slice(token.words());
            }
            continue;
        };

        match flag.translate(verb, *value) {
            FlagTranslation::Ignore => {}
            FlagTranslation::Reject => after_verb.extend_from_slice(words),
            FlagTranslation::Append(argument) => settings.push((flag, Some(argument))),
            FlagTranslation::Replace(argument) => {
                settings.retain(|(earlier, _)| earlier.name != flag.name);
                settings.push((flag, argument));
            }
        }
    }

    let command = ["snapshot", verb.name()].map(OsString::from);
    let settings = settings.into_iter().filter_map(|(_, argument)| argument);
    before_verb.into_iter().chain(command).chain(settings).chain(after_verb).collect()
}

/// Returns the verb, and the positions of `snapshot` and the verb among the tokens.
fn find_snapshot_subcommand(
    tokens: &[ArgumentToken<'_>],
) -> Option<(SnapshotSubcommand, [usize; 2])> {
    let mut positionals = tokens.iter().enumerate().filter_map(|(index, token)| match token {
        ArgumentToken::Positional(word) => Some((index, word.to_str())),
        _ => None,
    });
    let (noun_index, noun) = positionals.next()?;
    let (verb_index, verb) = positionals.next()?;

    noun.filter(|noun| !noun.is_empty() && "snapshot".starts_with(noun))?;
    Some((SnapshotSubcommand::from_prefix(verb?)?, [noun_index, verb_index]))
}

/// Splits the arguments into tokens.
fn tokenize<'a>(grammar: &Command, mut rest: &'a [OsString]) -> Vec<ArgumentToken<'a>> {
    let mut tokens = Vec::new();
    while let Some(token) = next_token(grammar, rest) {
        rest = rest.get(token.words().len()..).unwrap_or_default();
        tokens.push(token);
    }
    tokens
}

/// Parses the token at the start of `words`, or returns `None` if `words` is empty.
fn next_token<'a>(grammar: &Command, words: &'a [OsString]) -> Option<ArgumentToken<'a>> {
    let word = words.first()?;
    let single_word = std::slice::from_ref(word);
    if word == "--" {
        return Some(ArgumentToken::PassThrough(words));
    }
    if word == "-" || !word.as_bytes().starts_with(b"-") {
        return Some(ArgumentToken::Positional(word));
    }

    Some(match (EtcdctlFlag::parse(word), words.get(..2)) {
        (Some((flag, value)), _) if value.is_some() || !flag.takes_value() => {
            ArgumentToken::EtcdctlFlag { flag, value, words: single_word }
        }
        (Some((flag, _)), Some(pair @ [_, value])) => {
            ArgumentToken::EtcdctlFlag { flag, value: Some(value), words: pair }
        }
        (None, Some(pair)) if global_flag_needs_value(grammar, word) => {
            ArgumentToken::PassThrough(pair)
        }
        _ => ArgumentToken::PassThrough(single_word),
    })
}

/// Returns `true` if `word` is a global etcdr flag whose value is the next word: `--config`, `-qo`.
fn global_flag_needs_value(grammar: &Command, word: &OsStr) -> bool {
    let word = word.to_string_lossy();
    let value_flags = || grammar.get_arguments().filter(|arg| arg.get_action().takes_values());
    if let Some(long) = word.strip_prefix("--") {
        return value_flags().any(|arg| arg.get_long() == Some(long));
    }

    let takes_value =
        |short: char| value_flags().filter_map(Arg::get_short).any(|letter| letter == short);
    word.split_once(takes_value).is_some_and(|(_, attached)| attached.is_empty())
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt as _;

    use super::*;
    use crate::commands::build_clap_command;
    use crate::help::HelpDetail;

    /// Splits a command line at spaces. `''` is an empty argument.
    fn split_command_line(line: &str) -> Vec<OsString> {
        let words = line.split_whitespace().map(|word| word.replace("''", ""));
        std::iter::once("etcdr".to_owned()).chain(words).map(OsString::from).collect()
    }

    fn assert_translations(cases: &[(&str, &str)]) {
        let grammar = build_clap_command(HelpDetail::Short);
        for (input, expected) in cases {
            assert_eq!(
                translate_etcdctl_args(&grammar, split_command_line(input)),
                split_command_line(expected),
                "{input}"
            );
        }
    }

    #[test]
    fn flags_move_behind_the_verb_or_are_dropped() {
        assert_translations(&[
            (
                "--endpoints=http://a:1 --cacert ca snapshot save b.db",
                "snapshot save --endpoints=http://a:1 --cacert=ca b.db",
            ),
            ("--data-dir d snapshot restore b.db", "snapshot restore --data-dir=d b.db"),
            ("snapshot --name restore restore b.db", "snapshot restore --name=restore b.db"),
            ("--write-out json snapshot status b.db", "snapshot status --write-out=json b.db"),
            ("snapshot status b.db -wjson", "snapshot status --write-out=json b.db"),
            ("-w table snapshot save b.db", "snapshot save b.db"),
            (
                "--debug --keepalive-time 2s snapshot save --insecure-skip-tls-verify b.db",
                "snapshot save --insecure-skip-tls-verify b.db",
            ),
            (
                "--user u snapshot restore b.db --skip-hash-check=true --mark-compacted=false",
                "snapshot restore --skip-hash-check b.db",
            ),
            (
                "snapshot restore b.db --initial-memory-map-size 0 --data-dir d",
                "snapshot restore --data-dir=d b.db",
            ),
            ("-h snapshot save", "snapshot save -h"),
            ("--help snapshot save", "snapshot save --help"),
            ("--help=false snapshot save", "snapshot save"),
        ]);
    }

    #[test]
    fn values_and_repeated_flags_follow_pflag_semantics() {
        assert_translations(&[
            ("--name a snapshot restore f --name b", "snapshot restore --name=b f"),
            (
                "--endpoints a:1 snapshot save --endpoints b:1",
                "snapshot save --endpoints=a:1 --endpoints=b:1",
            ),
            ("--skip-hash-check snapshot restore f --skip-hash-check=0", "snapshot restore f"),
            ("snapshot save --password --debug", "snapshot save --password=--debug"),
            ("snapshot save --password -- f", "snapshot save --password=-- f"),
            ("snapshot save - --user u --user ''", "snapshot save -"),
            ("snapshot restore f --data-dir= --wal-dir ''", "snapshot restore f"),
            ("snapshot restore f --bump-revision 0x10", "snapshot restore --bump-revision=16 f"),
            ("snapshot restore f --bump-revision auto", "snapshot restore --bump-revision=auto f"),
            ("snapshot save --dial-timeout 1500us", "snapshot save --dial-timeout=2ms"),
            ("snapshot save --dial-timeout 0 --command-timeout 1d", {
                "snapshot save --command-timeout=1d"
            }),
            ("snapshot save --insecure-discovery=F", "snapshot save --insecure-discovery=false"),
            ("snap sa f", "snapshot save f"),
            ("s st f", "snapshot status f"),
            ("snapshot r f", "snapshot restore f"),
        ]);
    }

    #[test]
    fn other_command_lines_are_unchanged() {
        let lines = [
            "-o json --cluster snapshot verify x",
            "--repository r -q snapshot save",
            "-qo json snapshot status f",
            "snapshot save -- --debug",
            // clap rejects these.
            "snapshot list --debug",
            "--endpoints a:1 verify latest",
            "snapshot save b.db --debug=maybe",
            "snapshot save b.db --keepalive-time",
            "snapshot save b.db --data-dir d",
            "snapshot s b.db",
            "'' save b.db",
            "snapshot '' b.db",
            "",
        ];
        assert_translations(&lines.map(|line| (line, line)));
        assert_translations(&[("-qo json snapshot status f --hex", "-qo json snapshot status f")]);
    }

    #[test]
    fn a_path_that_is_not_utf8_is_preserved() {
        let flag = OsString::from_vec(b"--data-dir=\xff".to_vec());
        let mut input = split_command_line("snapshot restore");
        input.insert(1, flag.clone());
        assert_eq!(
            translate_etcdctl_args(&build_clap_command(HelpDetail::Short), input).last(),
            Some(&flag)
        );
    }

    /// The persistent flags of etcdctl and etcdutl 3.4 to 3.7, each with a valid value.
    const PERSISTENT_FLAGS: &str = "auth-jwt-token=t cacert=c cert=c command-timeout=1m30s debug \
        dial-timeout=2s discovery-srv=example.test discovery-srv-name=n endpoints=a:1,b:2 hex \
        insecure-discovery insecure-skip-tls-verify insecure-transport keepalive-time=2s \
        keepalive-timeout=6s key=k max-recv-bytes=1 max-request-bytes=1 password=-p timeout=0 \
        user=u write-out=json";
    /// The flags specific to `snapshot restore` in etcdctl and etcdutl, each with a valid value.
    const RESTORE_FLAGS: &str = "bump-revision=1_000 data-dir=d \
        initial-advertise-peer-urls=http://a:1 initial-cluster=a=http://a:1 \
        initial-cluster-token=t initial-memory-map-size=1 mark-compacted name=a skip-hash-check \
        wal-dir=w";

    /// Returns the ways to write `flag` (`name` or `name=value`) on a command line.
    fn spellings(flag: &str) -> Vec<String> {
        let Some((name, value)) = flag.split_once('=') else {
            return ["", "=true", "=0"].map(|value| format!("--{flag}{value}")).into();
        };
        let short = [("write-out", 'w'), ("discovery-srv", 'd')].into_iter();
        let short = short.filter(|(long, _)| *long == name).flat_map(|(_, short)| {
            ["", " ", "="].map(|separator| format!("-{short}{separator}{value}"))
        });
        let twice = format!("--{flag} --{flag}");
        short.chain([format!("--{flag}"), format!("--{name} {value}"), twice]).collect()
    }

    #[test]
    fn every_flag_of_etcds_tools_parses_in_every_position_and_spelling() {
        let mut grammar = build_clap_command(HelpDetail::Short);
        for (verb, local) in [("save", ""), ("status", ""), ("restore", RESTORE_FLAGS)] {
            let flags = PERSISTENT_FLAGS.split_whitespace().chain(local.split_whitespace());
            for spelling in flags.flat_map(spellings) {
                for position in 0..=3 {
                    let mut line = vec!["snapshot", verb, "file.db"];
                    line.insert(position, &spelling);
                    let line = line.join(" ");

                    let translated = translate_etcdctl_args(&grammar, split_command_line(&line));
                    let parsed = grammar.try_get_matches_from_mut(translated);
                    assert!(parsed.is_ok(), "{line}: {parsed:?}");
                }
            }
        }
    }
}
