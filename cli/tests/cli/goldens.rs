//! Compares the output of the binary with the golden files under `cmd`.
//!
//! After an intended change, run `TRYCMD=overwrite cargo test -p etcdr goldens::` to
//! regenerate the files. Then replace any text that varies between runs with `[..]` again.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, io};

const ETCDR_BINARY: &str = env!("CARGO_BIN_EXE_etcdr");
const CRATE_DIR: &str = env!("CARGO_MANIFEST_DIR");
/// A small database written by etcd, relative to the workspace root.
const SEED_DB_PATH: &str = "restore-engine/tests/data/busy-3.5.30.db";
/// The environment variable that passes the address of an unresponsive endpoint to the child
/// process that runs the cases.
const UNRESPONSIVE_ENDPOINT_VAR: &str = "GOLDENS_SILENT";

#[test]
fn cli_output_matches_golden_files() {
    if let Ok(endpoint) = env::var(UNRESPONSIVE_ENDPOINT_VAR) {
        return run_cases(&endpoint);
    }

    // Rerun this test in its own directory, without environment variables that would act as flags.
    let dir = tempfile::tempdir().unwrap();
    create_fixtures(dir.path()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();

    let mut child = isolated_command(&env::current_exe().unwrap(), dir.path());
    child.args(["--exact", std::thread::current().name().unwrap(), "--nocapture"]);
    child.env(UNRESPONSIVE_ENDPOINT_VAR, listener.local_addr().unwrap().to_string());
    for name in ["TRYCMD", "RUST_BACKTRACE"] {
        child.envs(env::var_os(name).map(|value| (name, value)));
    }

    assert!(child.status().unwrap().success(), "see above");
}

/// Runs all golden cases, with `endpoint` as the address of etcd.
fn run_cases(endpoint: &str) {
    let cases = |dir: &str| {
        let cases = trycmd::TestCases::new();
        cases.register_bin("etcdr", Path::new(ETCDR_BINARY));
        cases.case(Path::new(CRATE_DIR).join("tests/cmd").join(dir).join("*.trycmd"));
        cases
    };
    cases("help").run();

    let exits = cases("exits");
    // These tools exist on every Linux host. `flock` holds a lock and `timeout` sends a signal
    // while etcdr runs.
    for tool in ["flock", "timeout"] {
        exits.register_bin(tool, which(tool));
    }

    // These variables are not set for the help cases, because the help would show them. `/dev/null`
    // overrides any configuration file on this host.
    exits.env("ETCDCTL_ENDPOINTS", endpoint).env("ETCDR_CONFIG", "/dev/null");
    exits.run();
}

/// Creates a command that runs in `dir` with a minimal environment. `PATH` includes etcdr, so that
/// other tools can start it.
#[expect(clippy::disallowed_methods, reason = "a test of the binary starts it")]
fn isolated_command(program: &Path, dir: &Path) -> Command {
    let path = env::var("PATH").unwrap_or_default();
    let binary_dir = Path::new(ETCDR_BINARY).parent().expect("a binary is in a folder").display();
    let mut command = Command::new(program);
    command.env_clear().env("PATH", format!("{binary_dir}:{path}"));
    // The help is wrapped to the terminal width.
    command.env("COLUMNS", "100").env("LC_ALL", "C.UTF-8");
    command.current_dir(dir).stdin(Stdio::null());
    command
}

/// Returns the path of `tool` in `PATH`, and panics if the tool is not installed.
fn which(tool: &str) -> PathBuf {
    let path = env::var_os("PATH").unwrap_or_default();
    let tool_path = env::split_paths(&path).map(|dir| dir.join(tool)).find(|path| path.exists());
    tool_path.unwrap_or_else(|| panic!("{tool} is not installed"))
}

/// Creates the files that the cases use: `seed.db`, keys, an invalid configuration, and an
/// unencrypted, a corrupt and an encrypted repository.
fn create_fixtures(dir: &Path) -> io::Result<()> {
    fs::copy(Path::new(CRATE_DIR).join("..").join(SEED_DB_PATH), dir.join("seed.db"))?;
    let etcdr = |args: &str| {
        let mut command = isolated_command(Path::new(ETCDR_BINARY), dir);
        let output = command.args(args.split(' ')).output()?;
        assert!(output.status.success(), "{args}: {}", String::from_utf8_lossy(&output.stderr));
        io::Result::Ok(())
    };

    for repository in ["plain", "damaged"] {
        etcdr(&format!("init --repository ./{repository} --no-encryption"))?;
        etcdr(&format!("snapshot import --repository ./{repository} seed.db"))?;
    }

    fs::write(dir.join("wrong.yaml"), "repositry: {}\nagent:\n  grace: soon\n")?;

    etcdr("keygen --dir keys")?;
    etcdr("keygen --dir other-keys")?;
    etcdr("init --repository ./sealed --recipient keys/recipient.txt")?;
    etcdr("snapshot import --repository ./sealed seed.db")?;

    for image in find_files_under(&dir.join("damaged"), "images")? {
        let mut bytes = fs::read(&image)?;
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(image, bytes)?;
    }
    Ok(())
}

/// Recursively lists the files in `dir` whose path has a component named `ancestor`.
fn find_files_under(dir: &Path, ancestor: &str) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            paths.extend(find_files_under(&path, ancestor)?);
        } else if path.components().any(|component| component.as_os_str() == ancestor) {
            paths.push(path);
        }
    }
    Ok(paths)
}
