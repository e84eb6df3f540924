//! The main test fixture, which runs `etcdr` with its own directory, keys and repository.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use jsonschema::Validator;
use serde_json::Value;
use tempfile::TempDir;

use crate::etcd::Cluster;
use crate::process::{self, BackgroundProcess, CommandOutput, run_to_exit};

/// Returns the path of the binary under test.
///
/// Unless `ETCDR_BIN` is set, the first call builds the binary with the same target directory and
/// profile as the tests.
///
/// # Panics
/// Panics if the binary cannot be built.
#[must_use]
pub fn etcdr_binary() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| match std::env::var_os("ETCDR_BIN") {
        Some(path) => PathBuf::from(path),
        None => build_binary(),
    })
}

fn build_binary() -> PathBuf {
    // A test runs from `<target>/<profile>/deps`, and the benchmark from `<target>/<profile>`.
    let current_exe = std::env::current_exe().expect("the path of this test");
    let profile_dir = current_exe.ancestors().skip(1).find(|dir| !dir.ends_with("deps"));
    let profile_dir = profile_dir.expect("a profile directory");
    let target_dir = profile_dir.parent().expect("a target directory");

    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut build = process::command(cargo);
    // Cargo needs these variables to find its toolchain.
    build.envs(std::env::vars_os().filter(|(name, _)| {
        let name = name.to_string_lossy();
        name == "HOME" || name.starts_with("CARGO_HOME") || name.starts_with("RUSTUP")
    }));
    build.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));

    // `--workspace` selects the same features as `cargo test --workspace`, to avoid rebuilds.
    build.args(["build", "--quiet", "--workspace", "--bin", "etcdr", "--target-dir"]);
    build.arg(target_dir);
    build.args(["--profile", if profile_dir.ends_with("release") { "release" } else { "test" }]);

    let status = build.status().expect("cargo can be run");
    assert!(status.success(), "cargo could not build the etcdr binary");
    profile_dir.join("etcdr")
}

/// A temporary directory with keys and an environment for running `etcdr`. Removed on drop.
#[derive(Debug)]
pub struct BackupFixture {
    dir: TempDir,
    env: Vec<(String, String)>,
    /// The repository's URL.
    pub repository: String,
}

impl BackupFixture {
    /// Creates a fixture with keys but without a repository.
    ///
    /// # Panics
    /// Panics if the keys cannot be generated.
    #[must_use]
    pub fn without_repository() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let repository = format!("file://{}/repository", dir.path().display());
        let mut fixture = Self { dir, env: Vec::new(), repository: repository.clone() };

        let keys_dir = fixture.path("keys");
        fixture.run(&["keygen", "--dir", &keys_dir]).assert_ok();
        fixture.set_env("ETCDR_REPOSITORY", &repository);
        fixture.set_env("ETCDR_IDENTITY", &format!("{keys_dir}/identity.txt"));
        fixture
    }

    /// Creates a fixture with keys and an encrypted local repository.
    ///
    /// # Panics
    /// Panics if the keys or the repository cannot be created.
    #[must_use]
    pub fn new() -> Self {
        let fixture = Self::without_repository();
        fixture.init_repository();
        fixture
    }

    /// Creates a fixture with keys and an encrypted repository at `url`. Every command runs with
    /// the variables in `env`.
    ///
    /// # Panics
    /// Panics if the keys or the repository cannot be created.
    #[must_use]
    pub fn with_repository(url: &str, env: &[(&str, String)]) -> Self {
        let mut fixture = Self::without_repository();
        url.clone_into(&mut fixture.repository);
        fixture.set_env("ETCDR_REPOSITORY", url);
        for (name, value) in env {
            fixture.set_env(name, value);
        }

        fixture.init_repository();
        fixture
    }

    fn init_repository(&self) {
        let recipient = self.recipient();
        self.run(&["init", "--recipient", &recipient]).assert_ok();
    }

    /// Returns the public key that snapshots are encrypted to.
    ///
    /// # Panics
    /// Panics if `keys/recipient.txt` is missing.
    #[must_use]
    pub fn recipient(&self) -> String {
        let text = std::fs::read_to_string(self.path("keys/recipient.txt")).expect("recipient.txt");
        let line = text.lines().find(|line| line.starts_with("age1")).expect("a recipient");
        line.trim().to_owned()
    }

    /// Sets an environment variable for all later commands.
    pub fn set_env(&mut self, name: &str, value: &str) {
        self.unset_env(name);
        self.env.push((name.to_owned(), value.to_owned()));
    }

    /// Removes an environment variable for all later commands.
    pub fn unset_env(&mut self, name: &str) {
        self.env.retain(|(existing, _)| existing != name);
    }

    /// Points all later commands at `cluster`, using its credentials if it has any.
    pub fn use_cluster(&mut self, cluster: &Cluster) {
        self.set_env("ETCDCTL_ENDPOINTS", &cluster.endpoints.join(","));
        if let Some(user) = cluster.user() {
            self.set_env("ETCDCTL_USER", user);
        }
    }

    /// Returns the path of `name` in the fixture's directory.
    #[must_use]
    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Returns the fixture's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Builds an `etcdr` command with these arguments, without running it.
    #[must_use]
    pub fn command(&self, args: &[&str]) -> Command {
        self.command_of(etcdr_binary(), args)
    }

    /// Like [`Self::command`], for another build of etcdr.
    #[must_use]
    pub fn command_of(&self, binary: &Path, args: &[&str]) -> Command {
        let mut command = process::command(binary);
        command.args(args).envs(self.env.iter().map(|(name, value)| (name, value)));
        command.env("HOME", self.dir.path()).env("TMPDIR", self.dir.path());
        command.current_dir(self.dir.path());
        command
    }

    /// Runs `etcdr` to completion.
    #[must_use]
    pub fn run(&self, args: &[&str]) -> CommandOutput {
        let output = run_to_exit(&mut self.command(args), &[]);
        if args.contains(&"save") {
            crate::clock::record_save();
        }
        output
    }

    /// Runs `etcdr` with JSON output and returns the report, validated against its schema.
    ///
    /// # Panics
    /// Panics if the exit code is neither 0 nor 3 (warnings), or if the report is invalid.
    #[track_caller]
    pub fn run_json(&self, args: &[&str]) -> Value {
        let output = self.run(&[args, &["--output", "json"]].concat());
        let output = if output.code == 3 { output } else { output.assert_ok() };

        let report = output.json();
        assert_matches_schema(&report);
        report
    }

    /// Starts `etcdr` in the background.
    #[must_use]
    pub fn spawn(&self, args: &[&str]) -> BackgroundProcess {
        let log = self.dir.path().join("spawned.log");
        BackgroundProcess::start(&mut self.command(args), &log)
    }

    /// Saves a snapshot and returns its ID.
    ///
    /// # Panics
    /// Panics if the save fails or prints anything other than the ID on stdout.
    #[track_caller]
    pub fn save(&self) -> String {
        let output = self.run(&["snapshot", "save"]).assert_ok();
        let id = output.stdout_text().trim().to_owned();
        assert!(id.parse::<etcdr_schemas::SnapshotId>().is_ok(), "not an id: {id:?}");
        id
    }

    /// Returns the IDs of all snapshots, newest first.
    ///
    /// # Panics
    /// Panics if the listing fails or reports an unusable manifest.
    #[must_use]
    #[track_caller]
    pub fn snapshot_ids(&self) -> Vec<String> {
        let list = self.run_json(&["snapshot", "list"]);
        assert_eq!(list["unusable"].as_array().map(Vec::len), Some(0), "{list}");

        let snapshots = list["snapshots"].as_array().expect("snapshots");
        snapshots
            .iter()
            .map(|snapshot| snapshot["id"].as_str().expect("an id").to_owned())
            .collect()
    }

    /// Returns the keys of all objects in a local repository.
    #[must_use]
    pub fn object_keys(&self) -> Vec<String> {
        let mut files = files_under(Path::new(self.repository.trim_start_matches("file://")));
        files.retain(|name| name != ".etcdr-reserve");
        files
    }

    /// Returns the path of the file that stores an object in a local repository.
    #[must_use]
    pub fn object_path(&self, key: &str) -> PathBuf {
        Path::new(self.repository.trim_start_matches("file://")).join(key)
    }
}

impl Default for BackupFixture {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns the sorted relative paths of all files under `root`, recursively.
#[must_use]
pub fn files_under(root: &Path) -> Vec<String> {
    let mut files = Vec::new();
    let mut pending_dirs = vec![root.to_owned()];
    while let Some(dir) = pending_dirs.pop() {
        for entry in dir.read_dir().into_iter().flatten().flatten() {
            let path = entry.path();
            // The entry still identifies a directory that has vanished since it was listed.
            if path.is_dir() || entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                pending_dirs.push(path);
            } else if let Ok(name) = path.strip_prefix(root) {
                files.push(name.display().to_string());
            }
        }
    }

    files.sort();
    files
}

/// Asserts that `report` matches its committed JSON Schema.
///
/// # Panics
/// Panics if the report does not name a schema or does not match it.
#[track_caller]
pub fn assert_matches_schema(report: &Value) {
    let name = report["schema"].as_str().unwrap_or_else(|| panic!("no schema in {report}"));
    let validator = validator(name);
    let errors: Vec<_> = validator.iter_errors(report).map(|error| error.to_string()).collect();
    assert!(errors.is_empty(), "{name}: {errors:?}\n{report}");
}

/// Returns the validator for the schema `name`. Validators are cached, because compiling a schema
/// is slow and tests poll reports.
fn validator(name: &str) -> Arc<Validator> {
    static COMPILED: Mutex<BTreeMap<String, Arc<Validator>>> = Mutex::new(BTreeMap::new());

    let compile = || {
        let parts: Vec<_> = name.split('/').collect();
        let [_, kind, version] = parts.as_slice() else { panic!("not a schema's name: {name}") };
        let file = format!("{}/../schemas/json/{kind}.{version}.json", env!("CARGO_MANIFEST_DIR"));
        let text = std::fs::read(&file).unwrap_or_else(|error| panic!("{file}: {error}"));
        let schema: Value = serde_json::from_slice(&text).expect("a schema is JSON");
        Arc::new(jsonschema::validator_for(&schema).expect("a schema is valid"))
    };

    let mut compiled = COMPILED.lock().unwrap_or_else(PoisonError::into_inner);
    Arc::clone(compiled.entry(name.to_owned()).or_insert_with(compile))
}
