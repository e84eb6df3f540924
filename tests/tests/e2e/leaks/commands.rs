//! Plants a secret in etcd, runs every command with its defaults, and looks for the secret wherever
//! someone without the decryption key can.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use etcdr_tests::backup::{BackupFixture, files_under};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::Agent;
use etcdr_tests::process::{run, run_to_exit, wrap_command};
use etcdr_tests::trees::move_tree;
use etcdr_tests::versions;

use crate::open::wait_for_endpoint;
use crate::stream::{start_archiving, wait_for_archive};

/// The value that is planted.
const SECRET: &str = "hunter2-zq7Xw1";
/// The start of the secret as text, in base64 and in hex.
const FORMS: [&str; 3] = ["hunter2-zq7X", "aHVudGVyMi16cTdY", "68756e746572322d7a713758"];

/// The commands, in an order in which each has something to do.
const COMMANDS: [&str; 51] = [
    "snapshot save",
    "snapshot save --agent SOCKET",
    "snapshot save plain.db",
    "snapshot list",
    "snapshot show latest",
    "snapshot status plain.db",
    "snapshot get latest /secret",
    "snapshot export now exported.db",
    "snapshot restore plain.db --data-dir from-file",
    "snapshot import plain.db",
    "snapshot hold latest --reason audit",
    "verify now --level semantic",
    "inspect latest",
    "audit --level semantic",
    "drill now --exec EXEC",
    "drill history",
    "restore now --data-dir restored",
    "recover --manifests none --data-dir none",
    "undelete /deleted --yes",
    "diff @r2 now",
    "diff",
    "revert @r2 now /secret",
    "undelete latest /secret --to objects.age --recipient keys/recipient.txt",
    "timeline",
    "status --agent SOCKET",
    "stream status",
    "stream history /secret",
    "stream fold now",
    "stream upload",
    "agent pause --agent SOCKET",
    "agent resume --agent SOCKET",
    "agent ready --agent SOCKET",
    "agent defragment --agent SOCKET",
    "config check --config one.yaml",
    "config show --config one.yaml",
    "config example",
    "config schema",
    "repository show",
    "repository sign --signing-key keys/signing.key",
    "init --repository ./second --recipient keys/recipient.txt",
    "copy --all --to ./second",
    "key list",
    "key test",
    "keygen --dir new",
    "key add new/recipient.txt --signing-key keys/signing.key",
    "key rotate",
    "key remove new/recipient.txt --signing-key keys/signing.key",
    "prune --keep-last 2",
    "completions bash",
    "version",
    "help",
];

/// The commands that run until they are stopped, which the test starts itself, and those that read
/// no data of the cluster or need a host of their own.
const OTHER_COMMANDS: [&str; 23] = [
    "agent",
    "open",
    "stream run",
    "demo",
    "agent host-tools",
    "agent install",
    "agent uninstall",
    "upkeep install",
    "upkeep uninstall",
    "key replace",
    "repository accept",
    "snapshot delete",
    "node",
    "node adopt",
    "node leave",
    "node promote",
    "node recover",
    "node replace",
    "node retry",
    "node status",
    "config",
    "key",
    "upkeep",
];

/// The commands whose purpose is to print values to stdout.
const PRINT_VALUES: [&str; 2] = ["snapshot get", "drill now"];

fn has_secret(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    FORMS.iter().any(|form| text.contains(form))
}

/// Returns the files under `root` that have the secret, if `is_visible` accepts them.
fn files_with_secret(root: &Path, is_visible: impl Fn(&Path) -> bool) -> Vec<String> {
    let mut files = files_under(root);
    files.retain(|name| {
        let path = root.join(name);
        path.is_file() && is_visible(&path) && has_secret(&fs::read(path).unwrap_or_default())
    });
    files
}

/// Returns `true` if the modes of `path` and its directories below `root` admit another user.
fn is_open_to_others(root: &Path, path: &Path) -> bool {
    let mut parts = path.ancestors().take_while(|part| *part != root);
    parts.all(|part| part.metadata().is_ok_and(|it| it.permissions().mode() & 0o077 != 0))
}

#[track_caller]
fn assert_no_leak(backup: &BackupFixture, agent: &Agent, step: &str) {
    for repository in ["repository", "second"] {
        let leaks = files_with_secret(&backup.dir().join(repository), |_| true);
        assert!(leaks.is_empty(), "{step}: {leaks:?} in {repository}");
    }

    // The fixture's directory is the working directory, `HOME` and `TMPDIR`.
    let is_of_etcd = |path: &Path| path.starts_with(backup.path("live"));
    let is_visible = |path: &Path| is_open_to_others(backup.dir(), path) && !is_of_etcd(path);
    let leaks = files_with_secret(backup.dir(), is_visible);
    assert!(leaks.is_empty(), "{step}: other users can read {leaks:?}");

    assert!(!has_secret(agent.log().as_bytes()), "{step}: the agent's log");
    for page in ["/", "/status.json", "/drill", "/metrics", "/readyz"] {
        assert!(!has_secret(agent.http_get(page).1.as_bytes()), "{step}: {page}");
    }
}

fn plant_secret(cluster: &Cluster) {
    for key in ["/secret", "/deleted", "/registry/secrets/default/db"] {
        cluster.put(key, SECRET);
    }
    cluster.ctl(&["del", "/deleted"]);
}

fn check_open(backup: &BackupFixture, agent: &Agent) {
    let mut open = backup.spawn(&["open", "latest"]);
    let endpoint = wait_for_endpoint(&mut open);
    let etcdctl = versions::newest().dir.join("etcdctl");
    let value = run(&etcdctl, &["get", "/secret", "--endpoints", &endpoint]).assert_ok();
    assert!(has_secret(&value.stdout));

    let socket = endpoint.strip_prefix("unix://").unwrap_or_else(|| panic!("{endpoint}"));
    assert!(!is_open_to_others(backup.dir(), Path::new(socket)), "{socket}");
    assert_no_leak(backup, agent, "open");
    open.signal("INT");
    open.wait();
}

#[test]
fn no_command_leaks_a_secret_with_its_defaults() {
    let mut backup = BackupFixture::new();
    let bin_dir = versions::newest().dir.display().to_string();
    backup.set_env("ETCD_BIN_DIR", &bin_dir);
    let (cluster, agents) = start_archiving(&mut backup, |_| ());
    plant_secret(&cluster);
    wait_for_archive(&cluster, &agents);

    let socket = format!("unix://{}", backup.path("one.sock"));
    let exec = format!("{bin_dir}/etcdctl get /secret | grep {SECRET}");
    let mut failed = Vec::new();
    for line in COMMANDS {
        let fill = |word| match word {
            "SOCKET" => socket.as_str(),
            "EXEC" => exec.as_str(),
            word => word,
        };
        let args: Vec<_> = line.split(' ').map(fill).collect();
        let without_umask = ["sh", "-c", "umask 0; exec \"$@\"", "sh"];
        let output = run_to_exit(&mut wrap_command(&backup.command(&args), &without_umask), &[]);
        if ![0, 3].contains(&output.code) {
            failed.push(format!("{output:?}"));
        }

        let prints_values = PRINT_VALUES.iter().any(|command| line.starts_with(command));
        assert_eq!(has_secret(&output.stdout), prints_values, "{line}: {output:?}");
        assert!(!has_secret(output.stderr.as_bytes()), "{line}: {output:?}");
        assert_no_leak(&backup, &agents[0], line);
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    check_open(&backup, &agents[0]);

    // The search itself finds a database that is not private.
    move_tree(backup.path("plain.db"), backup.object_path("plain.db"));
    assert_eq!(files_with_secret(&backup.object_path(""), |_| true), ["plain.db"]);
}

#[test]
fn leak_table_has_every_command() {
    let reference = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/cli.md"));
    let reference = reference.unwrap();
    let commands: BTreeSet<_> =
        reference.lines().filter_map(|line| line.split_once("## etcdr ")).map(|it| it.1).collect();
    assert!(commands.len() > 50, "{commands:?}");

    for command in commands {
        let is_run = |line: &&str| format!("{line} ").starts_with(&format!("{command} "));
        assert!(COMMANDS.iter().any(is_run) || OTHER_COMMANDS.contains(&command), "{command}");
    }
}
