//! Finds the test executables of the workspace, and builds those that a filter needs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use cargo_metadata::{Message, MetadataCommand, Package, Target};

use crate::table::TestId;

/// The suite that runs the binary against real etcd.
pub(crate) const END_TO_END: &str = "e2e";

const MAX_CONCURRENT_RUNS: usize = 16;

pub(crate) struct Workspace {
    /// The directory in which Cargo puts the binary under test.
    pub(crate) profile_dir: PathBuf,
    suites: Vec<Suite>,
}

/// A test executable, named after its Cargo target.
pub(crate) struct Suite {
    package: String,
    package_dir: PathBuf,
    target: Target,
    /// The names of the modules and functions in its sources, each as `::NAME::`.
    declared_names: BTreeSet<String>,
}

/// Links to the built executables. A later build does not replace them while the tests run.
pub(crate) struct Build<'a> {
    dir: PathBuf,
    _lock: File,
    suites: &'a [&'a Suite],
}

pub(crate) struct Test {
    pub(crate) id: TestId,
    pub(crate) is_ignored: bool,
}

impl Workspace {
    pub(crate) fn read() -> Result<Self> {
        let metadata = MetadataCommand::new().no_deps().exec()?;
        let mut suites: Vec<Suite> = Vec::new();
        for package in &metadata.packages {
            let has_tests = |target: &&Target| target.test && target.required_features.is_empty();
            for target in package.targets.iter().filter(has_tests) {
                let is_unique = suites.iter().all(|suite| suite.target.name != target.name);
                ensure!(is_unique, "two test executables are named {}", target.name);
                suites.push(Suite::read(package, target)?);
            }
        }
        Ok(Self { profile_dir: metadata.target_directory.join("debug").into(), suites })
    }

    /// Returns the suites that may have a test for one of the filters, or all without filters.
    pub(crate) fn suites_for(&self, filters: &[String]) -> Vec<&Suite> {
        let is_needed = |suite: &&Suite| {
            filters.is_empty()
                || filters.iter().any(|filter| may_match(&suite.declared_names, filter))
        };
        self.suites.iter().filter(is_needed).collect()
    }

    /// Builds the suites, and the binary unless only the tests of product crates can run.
    pub(crate) fn build<'a>(
        &self,
        suites: &'a [&'a Suite],
        may_run_scenarios: bool,
    ) -> Result<Build<'a>> {
        let (dir, _lock) = self.lock_run_dir()?;
        let build = Build { dir, _lock, suites };

        for selection in self.cargo_selections(suites) {
            build.run_cargo(&format!("test --no-run {selection}"))?;
        }
        if may_run_scenarios || suites.iter().any(|suite| suite.target.name == END_TO_END) {
            build.run_cargo("build --profile test --workspace --bin etcdr")?;
        }
        Ok(build)
    }

    /// Returns an empty directory and its lock. A later run takes the directory over, so that
    /// interrupted runs do not fill the disk.
    fn lock_run_dir(&self) -> Result<(PathBuf, File)> {
        for number in 0..MAX_CONCURRENT_RUNS {
            let dir = self.profile_dir.join(format!("test-runs/{number}"));
            fs::create_dir_all(&dir)?;
            let lock = File::create(dir.with_extension("lock"))?;
            if lock.try_lock().is_ok() {
                fs::remove_dir_all(&dir)?;
                fs::create_dir(&dir)?;
                return Ok((dir, lock));
            }
        }
        bail!("cannot lock a directory in {}/test-runs", self.profile_dir.display())
    }

    /// Returns the arguments of the Cargo commands that together build exactly these suites.
    fn cargo_selections(&self, suites: &[&Suite]) -> Vec<String> {
        if suites.len() == self.suites.len() {
            return vec!["--workspace".to_owned()];
        }
        let select = |Suite { package, target, .. }: &Suite| {
            if target.is_lib() {
                return format!("--package {package} --lib");
            }
            let kind = if target.is_bin() { "--bin" } else { "--test" };
            format!("--workspace {kind} {}", target.name)
        };
        suites.iter().copied().map(select).collect()
    }
}

impl Suite {
    fn read(package: &Package, target: &Target) -> Result<Self> {
        let package_dir = PathBuf::from(package.manifest_path.with_file_name(""));
        let mut declared_names = BTreeSet::new();
        read_declared_names(target.src_path.with_file_name("").as_ref(), &mut declared_names)?;
        if target.name == END_TO_END {
            // The macros of the harness declare tests too.
            read_declared_names(&package_dir.join("src"), &mut declared_names)?;
        }
        let package = package.name.to_string();
        Ok(Self { package, package_dir, target: target.clone(), declared_names })
    }
}

impl Build<'_> {
    pub(crate) fn binary(&self) -> PathBuf {
        self.dir.join("etcdr")
    }

    pub(crate) fn executable(&self, suite: &str) -> PathBuf {
        self.dir.join(format!("test-{suite}"))
    }

    pub(crate) fn package_dir(&self, name: &str) -> Option<&Path> {
        let suite = self.suites.iter().find(|suite| suite.target.name == name)?;
        Some(&suite.package_dir)
    }

    pub(crate) fn list_tests(&self) -> Result<Vec<Test>> {
        let mut tests = Vec::new();
        for suite in self.suites {
            let ignored = self.list_names(suite, "--ignored")?;
            for name in self.list_names(suite, "--include-ignored")? {
                let is_declared = |part| suite.declared_names.contains(&format!("::{part}::"));
                ensure!(
                    name.split("::").all(is_declared),
                    "a filter would miss {name}: declare each part of its path with `mod` or `fn`"
                );
                let is_ignored = ignored.contains(&name);
                let id = TestId { suite: suite.target.name.clone(), name };
                tests.push(Test { id, is_ignored });
            }
        }
        Ok(tests)
    }

    fn list_names(&self, suite: &Suite, flag: &str) -> Result<BTreeSet<String>> {
        let mut list = Command::new(self.executable(&suite.target.name));
        let text = read_stdout(list.args(["--list", flag]))?;
        Ok(text.lines().filter_map(|line| line.strip_suffix(": test")).map(String::from).collect())
    }

    /// Runs Cargo, and links the executables that it reports.
    fn run_cargo(&self, args: &str) -> Result<()> {
        let mut cargo = Command::new("cargo");
        cargo.args(args.split(' ')).args(["--locked", "--message-format=json-render-diagnostics"]);

        for message in Message::parse_stream(read_stdout(&mut cargo)?.as_bytes()) {
            let Message::CompilerArtifact(artifact) = message? else { continue };
            let Some(executable) = artifact.executable else { continue };
            let link = if artifact.profile.test {
                self.executable(&artifact.target.name)
            } else {
                self.dir.join(&artifact.target.name)
            };
            if !link.exists() {
                fs::hard_link(&executable, &link)
                    .or_else(|_| fs::copy(&executable, &link).map(drop))
                    .with_context(|| format!("cannot copy {executable}"))?;
            }
        }
        Ok(())
    }
}

fn read_stdout(command: &mut Command) -> Result<String> {
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{command:?} failed");
    Ok(String::from_utf8(output.stdout)?)
}

fn read_declared_names(dir: &Path, names: &mut BTreeSet<String>) -> Result<()> {
    for entry in dir.read_dir().with_context(|| format!("cannot list {}", dir.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            read_declared_names(&path, names)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            names.extend(find_declared_names(&fs::read_to_string(path)?));
        }
    }
    Ok(())
}

fn find_declared_names(source: &str) -> impl Iterator<Item = String> {
    let declarations = source.split("mod ").skip(1).chain(source.split("fn ").skip(1));
    declarations
        .filter_map(|rest| rest.split(|c: char| !c.is_alphanumeric() && c != '_').next())
        .map(|name| format!("::{name}::"))
}

/// Returns `false` if no path that consists of these names can contain `filter`.
fn may_match(declared_names: &BTreeSet<String>, filter: &str) -> bool {
    // Each part keeps the separators on both of its sides.
    filter.split_inclusive("::").enumerate().all(|(index, part)| {
        let part = if index == 0 { part.to_owned() } else { format!("::{part}") };
        declared_names.iter().any(|name| name.contains(&part))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_matches_only_declared_names() {
        let source = "use prune::plan;\npub mod restore;\nasync fn killed_save<T>() { drill() }";
        let names = find_declared_names(source).collect();

        let path = "restore::killed_save";
        for end in 1..=path.len() {
            for filter in (0..end).map(|start| &path[start..end]) {
                assert!(may_match(&names, filter), "{filter}");
            }
        }
        for filter in ["prune", "drill", "rest::", "::save", "restore::plan"] {
            assert!(!may_match(&names, filter), "{filter}");
        }
    }
}
