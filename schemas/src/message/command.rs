//! Commands that a message suggests to the user.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An `etcdr` command line that a message suggests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SuggestedCommand {
    /// A stable code, such as `snapshot.list`.
    ///
    /// `rerun` is your own command line with modifications.
    pub code: String,
    /// The binary to run.
    pub program: String,
    /// The words of the subcommand, such as `snapshot` and `list`.
    pub subcommand: Vec<String>,
    /// The arguments, each quoted for a POSIX shell. Upper-case words are placeholders.
    pub args: Vec<String>,
    /// Whether the command needs the global flags that select the repository and the cluster.
    ///
    /// These are `--config`, `--repository`, `--cluster`, `--identity`, `--public-key`,
    /// `--store-cacert`, `--credentials` and `--repository-id`. In an error, the ones that you
    /// passed are already in `args`.
    pub takes_global_flags: bool,
}

impl SuggestedCommand {
    /// Appends flags and placeholders, without quoting them.
    #[must_use]
    pub fn args(mut self, args: impl IntoIterator<Item = &'static str>) -> Self {
        self.args.extend(args.into_iter().map(str::to_owned));
        self
    }

    /// Appends a value that is known only at run time, quoted for a shell.
    #[must_use]
    pub fn value(mut self, value: impl fmt::Display) -> Self {
        self.args.push(quote(&value.to_string()));
        self
    }

    /// Returns `true` if this command runs `subcommand`.
    #[must_use]
    pub fn is(&self, subcommand: Subcommand) -> bool {
        self.code == subcommand.code()
    }

    /// Returns `true` if the arguments include `flag`, as `--flag` or as `--flag=value`.
    #[must_use]
    pub fn has_flag(&self, flag: &str) -> bool {
        self.args.iter().any(|arg| arg.split('=').next() == Some(flag))
    }

    /// Removes `flag` and its value, as `--flag value` or as `--flag=value`.
    pub fn remove_flag(&mut self, flag: &str) {
        self.args.retain(|arg| !arg.trim_start_matches('\'').starts_with(&format!("{flag}=")));
        if let Some(index) = self.args.iter().position(|arg| arg == flag) {
            self.args.drain(index..self.args.len().min(index + 2));
        }
    }
}

impl fmt::Display for SuggestedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.program)?;
        self.subcommand.iter().chain(&self.args).try_for_each(|word| write!(f, " {word}"))
    }
}

/// Defines [`Subcommand`] from a table of variants, stable codes and command-line words.
macro_rules! subcommands {
    ($($name:ident = $code:literal, [$($word:literal),*];)*) => {
        /// A subcommand that messages can suggest.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum Subcommand {
            $(#[doc = concat!("The command with the code `", $code, "`.")] $name,)*
        }

        impl Subcommand {
            /// All subcommands that messages can suggest.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Returns the stable code. Codes are added, and never changed.
            #[must_use]
            pub const fn code(self) -> &'static str {
                match self {
                    $(Self::$name => $code,)*
                }
            }

            /// Returns the words that select the subcommand on the command line.
            const fn words(self) -> &'static [&'static str] {
                match self {
                    $(Self::$name => &[$($word),*],)*
                }
            }
        }
    };
}

subcommands! {
    Agent = "agent", ["agent"];
    AgentDefragment = "agent.defragment", ["agent", "defragment"];
    AgentInstall = "agent.install", ["agent", "install"];
    AgentResume = "agent.resume", ["agent", "resume"];
    Audit = "audit", ["audit"];
    Completions = "completions", ["completions"];
    ConfigCheck = "config.check", ["config", "check"];
    ConfigExample = "config.example", ["config", "example"];
    Copy = "copy", ["copy"];
    Diff = "diff", ["diff"];
    Drill = "drill", ["drill"];
    DrillHistory = "drill.history", ["drill", "history"];
    Init = "init", ["init"];
    Inspect = "inspect", ["inspect"];
    KeyAdd = "key.add", ["key", "add"];
    KeyList = "key.list", ["key", "list"];
    KeyReplace = "key.replace", ["key", "replace"];
    Keygen = "keygen", ["keygen"];
    NodeAdopt = "node.adopt", ["node", "adopt"];
    NodeLeave = "node.leave", ["node", "leave"];
    NodeRecover = "node.recover", ["node", "recover"];
    NodeReplace = "node.replace", ["node", "replace"];
    NodeRetry = "node.retry", ["node", "retry"];
    NodeStatus = "node.status", ["node", "status"];
    Open = "open", ["open"];
    Prune = "prune", ["prune"];
    Recover = "recover", ["recover"];
    RepositoryAccept = "repository.accept", ["repository", "accept"];
    RepositoryShow = "repository.show", ["repository", "show"];
    RepositorySign = "repository.sign", ["repository", "sign"];
    Restore = "restore", ["restore"];
    Revert = "revert", ["revert"];
    SnapshotDelete = "snapshot.delete", ["snapshot", "delete"];
    SnapshotExport = "snapshot.export", ["snapshot", "export"];
    SnapshotGet = "snapshot.get", ["snapshot", "get"];
    SnapshotHold = "snapshot.hold", ["snapshot", "hold"];
    SnapshotImport = "snapshot.import", ["snapshot", "import"];
    SnapshotList = "snapshot.list", ["snapshot", "list"];
    SnapshotSave = "snapshot.save", ["snapshot", "save"];
    Status = "status", ["status"];
    StreamHistory = "stream.history", ["stream", "history"];
    StreamUpload = "stream.upload", ["stream", "upload"];
    Timeline = "timeline", ["timeline"];
    Undelete = "undelete", ["undelete"];
    UpkeepInstall = "upkeep.install", ["upkeep", "install"];
    Verify = "verify", ["verify"];
    // Repeats the user's own command line with changes. The arguments include the subcommand.
    Rerun = "rerun", [];
}

impl Subcommand {
    /// Returns the command without arguments.
    #[must_use]
    pub fn command(self) -> SuggestedCommand {
        SuggestedCommand {
            code: self.code().to_owned(),
            program: "etcdr".to_owned(),
            subcommand: self.words().iter().map(|word| (*word).to_owned()).collect(),
            args: Vec::new(),
            takes_global_flags: !matches!(self, Self::ConfigExample | Self::Keygen | Self::Rerun),
        }
    }

    /// Returns the command with these flags and placeholders.
    #[must_use]
    pub fn args(self, args: impl IntoIterator<Item = &'static str>) -> SuggestedCommand {
        self.command().args(args)
    }
}

/// Quotes a word for a POSIX shell, unless the shell would read it unchanged.
#[must_use]
pub fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@%+]".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
