//! Runs the test runner on a tiny workspace whose tests pass, fail, skip and leak.
#![expect(clippy::disallowed_methods, reason = "all of it is tests")]

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

const CREATE_WORKSPACE: &str = r#"
mkdir -p src tests/kube tests/first tests/second charts
printf '[package]\nname = "etcdr"\nedition = "2024"\n[workspace]\n' >Cargo.toml
printf 'lint:\n' >Makefile
printf 'target\nran\nleaked\n' >.gitignore
touch src/lib.rs charts/values.yaml
printf '[lib]\nname = "library"\n' >>Cargo.toml
echo 'fn main() {}' >src/main.rs
echo '#[test] fn seeded() { std::env::var("PROPTEST_RNG_SEED").unwrap(); }' >tests/first/main.rs
echo '#[test] fn other() {}' >tests/second/main.rs

cat >tests/kube/run <<'END'
#!/bin/sh
echo "$1" >>ran
case $1 in
    fails) exit 1 ;;
    leaks) setsid sleep 600 & echo $! >leaked ;;
    skips-a-part) echo "$1: no tool" >>"$ETCDR_TEST_SKIP_LOG" ;;
    cannot-run) echo "$1: no root" >>"$ETCDR_TEST_SKIP_LOG"; exit 77 ;;
esac
END
chmod +x tests/kube/run
printf 'never kube %s\n' fails leaks skips-a-part cannot-run values >tests/last-passed.txt

cargo generate-lockfile --offline
git init -q
git add .
git -c user.name=test -c user.email=test@example.com commit -qm test
"#;

struct Workspace(TempDir);

impl Workspace {
    fn new() -> Self {
        let workspace = Self(TempDir::new().unwrap());
        workspace.run(CREATE_WORKSPACE, 0);
        workspace
    }

    /// Runs a script in which `$0` is the runner, and returns the scenarios that it ran.
    #[track_caller]
    fn run(&self, script: &str, exit_code: i32) -> Vec<String> {
        fs::write(self.0.path().join("ran"), "").unwrap();
        let is_inherited = |name: &str| {
            ["PATH", "HOME", "CARGO_HOME"].contains(&name) || name.starts_with("RUSTUP_")
        };
        let mut shell = Command::new("sh");
        shell.env_clear().envs(std::env::vars().filter(|(name, _)| is_inherited(name)));
        shell.env("GIT_CONFIG_GLOBAL", "/dev/null").env("CARGO_TARGET_DIR", "target");
        shell.args(["-ec", script, env!("CARGO_BIN_EXE_etcdr-test-runner")]);

        let output = shell.current_dir(&self.0).output().unwrap();
        assert_eq!(output.status.code(), Some(exit_code), "{output:?}");
        self.read("ran").lines().map(String::from).collect()
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    fn passed_rows(&self) -> Vec<String> {
        let table = self.read("tests/last-passed.txt");
        let rows = table.lines().filter(|line| !line.starts_with("never"));
        rows.map(|line| line.rsplit(' ').next().unwrap().to_owned()).collect()
    }
}

#[test]
#[ignore = "extended: needs Git"]
fn stale_run_continues_after_failures_and_records_only_complete_passes() {
    let workspace = Workspace::new();
    assert_eq!(workspace.run("ETCDR_TEST_STALE_MINUTES=0 \"$0\" stale", 1), ["fails"]);
    assert_eq!(workspace.run("\"$0\" kube cannot-run", 1), ["cannot-run"]);

    assert_eq!(workspace.run("\"$0\" stale", 1).len(), 5);
    assert_eq!(workspace.passed_rows(), ["values"]);
    assert!(!Path::new("/proc").join(workspace.read("leaked").trim()).exists());
}

#[test]
#[ignore = "extended: needs Git"]
fn check_runs_a_scenario_until_it_has_passed_on_its_committed_files() {
    let workspace = Workspace::new();
    for (change, is_run) in [
        ("touch uncommitted", true),
        ("rm uncommitted; export ETCDR_BIN=other", true),
        ("", true),
        ("touch unrelated", false),
        ("touch charts/new.yaml", true),
        ("rm charts/new.yaml; echo >charts/values.yaml", true),
        ("git checkout charts", false),
        ("sed -i '/values/s/^[^ ]*/00000000/' tests/last-passed.txt", true),
    ] {
        let scenarios = workspace.run(&format!("{change}\n\"$0\" check"), 0);
        assert_eq!(scenarios.len(), usize::from(is_run), "{change}");
    }
    workspace.run("printf '\\tfalse\\n' >>Makefile; \"$0\" check", 1);
}

#[test]
#[ignore = "extended: needs Git"]
fn filter_builds_only_the_executables_that_it_needs() {
    let workspace = Workspace::new();
    workspace.run("echo 'not Rust' >>tests/second/main.rs; \"$0\" quick seeded", 0);
    workspace.run("\"$0\" quick other", 2);
    workspace.run("echo '#[test] fn other() { panic!() }' >tests/second/main.rs; \"$0\" quick", 1);
}
