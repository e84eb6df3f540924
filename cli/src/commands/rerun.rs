//! Edits the user's own command line into the command that a message suggests.

use clap::{Arg, Command, CommandFactory as _};
use etcdr_schemas::config::Period;
use etcdr_schemas::{Subcommand, SuggestedCommand, message};

use super::Cli;
use crate::exit::CliError;
use crate::given_secrets;

/// The arguments of an etcdr command, without the program's name.
#[derive(Debug, Clone)]
pub(super) struct CommandLine {
    words: Vec<String>,
    /// The index at which a recovery point is missing, if that is not the first argument.
    open_place: Option<usize>,
}

/// The places of a command line's positional arguments.
#[derive(Default)]
struct Positionals {
    /// The index of the first word after the subcommand.
    start: usize,
    indexes: Vec<usize>,
}

impl CommandLine {
    /// Returns the command line of this process.
    pub(super) fn current() -> Self {
        Self { words: given_secrets::repeatable_arguments(), open_place: None }
    }

    /// Adds a flag without a value, unless it is present.
    pub(super) fn with_flag(mut self, flag: &str) -> Self {
        let end = self.words.iter().position(|word| word == "--").unwrap_or(self.words.len());
        if !self.words[..end].iter().any(|word| word == flag) {
            self.words.insert(end, flag.to_owned());
        }
        self
    }

    /// Replaces the value of `flag`.
    fn with_flag_value(mut self, flag: &str, value: &str) -> Self {
        let joined = format!("{flag}=");
        let mut follows_flag = false;
        for word in &mut self.words {
            if follows_flag {
                value.clone_into(word);
            } else if word.starts_with(&joined) {
                *word = format!("{joined}{value}");
            }
            follows_flag = word == flag;
        }
        self
    }

    /// Removes `flag` and its value.
    pub(super) fn without_option(mut self, flag: &str) -> Self {
        if let Some(index) = self.words.iter().position(|word| word == flag) {
            self.words.drain(index..self.words.len().min(index + 2));
        }
        self.words.retain(|word| !word.starts_with(&format!("{flag}=")));
        self
    }

    /// Removes the first positional argument.
    pub(super) fn without_first_argument(mut self) -> Self {
        if let Some(index) = self.positionals().indexes.first() {
            self.words.remove(*index);
        }
        self
    }

    /// Removes the second of two recovery points, if it `is_given`. [`Self::with_first_argument`]
    /// then inserts another in its place.
    pub(super) fn without_second_point(mut self, is_given: bool) -> Self {
        let indexes = self.positionals().indexes;
        if is_given && let Some(index) = indexes.get(1) {
            self.words.remove(*index);
        }
        self.open_place = indexes.first().map(|first| first + 1);
        self
    }

    /// Inserts a positional argument directly after the subcommand.
    pub(super) fn with_first_argument(mut self, argument: &str) -> Self {
        let place = self.open_place.unwrap_or_else(|| self.positionals().start);
        self.words.insert(place, argument.to_owned());
        self
    }

    /// Replaces the last `count` positional arguments.
    pub(super) fn with_last_arguments(mut self, count: usize, arguments: &[String]) -> Self {
        let mut place = self.words.len();
        for index in self.positionals().indexes.into_iter().rev().take(count) {
            self.words.remove(index);
            place = index;
        }
        self.words.splice(place..place, arguments.iter().cloned());
        self
    }

    pub(super) fn into_command(self) -> SuggestedCommand {
        self.words.iter().fold(Subcommand::Rerun.command(), SuggestedCommand::value)
    }

    /// Consults the grammar, because a flag's value can be the same word as an argument.
    fn positionals(&self) -> Positionals {
        let mut grammar = Cli::command();
        grammar.build();
        let mut command = &grammar;

        let mut found = Positionals::default();
        let mut words = self.words.iter().enumerate();
        while let Some((index, word)) = words.next() {
            if word == "--" {
                found.indexes.extend(index + 1..self.words.len());
                break;
            } else if word.starts_with('-') && word != "-" {
                if takes_next_word(command, word) {
                    words.next();
                }
            } else if let Some(subcommand) = command.find_subcommand(word) {
                command = subcommand;
                found.start = index + 1;
            } else {
                found.indexes.push(index);
            }
        }
        found
    }
}

/// Returns `true` if `word` ends in a flag of `command` whose value is the next word.
fn takes_next_word(command: &Command, word: &str) -> bool {
    let needs_value = |arg: &&Arg| arg.get_action().takes_values() && !arg.is_require_equals_set();
    let flags: Vec<_> = command.get_arguments().filter(needs_value).collect();
    if let Some(name) = word.strip_prefix("--") {
        return flags.iter().any(|flag| flag.get_long() == Some(name));
    }

    // In `-qnshop`, the rest of the word is the value.
    let first = word.find(|letter| flags.iter().any(|flag| flag.get_short() == Some(letter)));
    first == Some(word.len() - 1)
}

/// Refuses a period that has two meanings, with a command for each. `flag` has set the period.
pub(super) fn require_clear_period(flag: &str, period: Option<&Period>) -> Result<(), CliError> {
    let Some(ambiguity) = period.and_then(Period::ambiguity) else { return Ok(()) };
    let [long, short] = &ambiguity.meanings;
    let command = |text| CommandLine::current().with_flag_value(flag, text).into_command();
    let next = message![
        format!("For {}, run ", long.unit),
        command(&long.spelling),
        format!(". For {}, run ", short.unit),
        command(&short.spelling)
    ];
    let what = format!("{flag} {} could mean {} or {}", ambiguity.text, long.unit, short.unit);
    Err(CliError::usage(what, next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_tell_arguments_from_the_values_of_flags() {
        type Edit = fn(CommandLine) -> CommandLine;
        let pin: Edit = |line| line.with_first_argument("@r7");
        let repin: Edit = |line| line.without_first_argument().with_first_argument("@r7");
        let rename: Edit = |line| line.with_last_arguments(2, &["a/b".to_owned()]);
        let confirm: Edit = |line| line.with_flag("--yes");
        let respell: Edit = |line| line.with_flag_value("--keep-within", "6mo");
        let cases = [
            ("-q undelete cm/a -n shop", pin, "-q undelete @r7 cm/a -n shop"),
            ("--cluster undelete undelete cm", pin, "--cluster undelete undelete @r7 cm"),
            ("undelete -n now now $x", repin, "undelete @r7 -n now '$x'"),
            ("undelete --replace now cm", repin, "undelete @r7 --replace cm"),
            ("undelete --skip-leased now cm", repin, "undelete @r7 --skip-leased cm"),
            ("snapshot get now a -qn b b", rename, "snapshot get now a/b -qn b"),
            ("stream history -nb a b --from b", rename, "stream history -nb a/b --from b"),
            ("undelete a -- -b", rename, "undelete a/b --"),
            ("undelete -- a", confirm, "undelete --yes -- a"),
            ("undelete --yes a", confirm, "undelete --yes a"),
            ("prune --keep-within 6m --grace 6m", respell, "prune --keep-within 6mo --grace 6m"),
            ("prune --keep-within=6m", respell, "prune --keep-within=6mo"),
        ];
        for (typed, edit, expected) in cases {
            let words = typed.split(' ').map(str::to_owned).collect();
            let line = CommandLine { words, open_place: None };
            assert_eq!(edit(line).into_command().to_string(), format!("etcdr {expected}"));
        }
    }
}
