//! Kills every writing command with SIGKILL at a random time, on both a normal and a full disk.
//!
//! After each kill, existing snapshots must remain, every listed snapshot must be intact, and the
//! next run must succeed. Set `ETCDR_TEST_ROUNDS=200` for a full run.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use etcdr_tests::backup::{BackupFixture, files_under};
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::kills::RandomKiller;
use etcdr_tests::process::{CommandOutput, command, run_long_job};
use etcdr_tests::trees::remove_tree;
use etcdr_tests::wording::wording;
use etcdr_tests::workload::{Rng, write_bulk};
use etcdr_tests::{namespaces, rounds, versions};

const SMALL_DISK_BYTES: usize = 300 << 20;

/// A command that writes files or objects. In `args`, `{old}` stands for the oldest snapshot,
/// `{place}` for the output directory and `{recipient}` for the public key.
struct WritingCommand {
    name: &'static str,
    args: &'static [&'static str],
    /// Whether the command is expected to remove snapshots.
    deletes_snapshots: bool,
}

const fn non_deleting(name: &'static str, args: &'static [&'static str]) -> WritingCommand {
    WritingCommand { name, args, deletes_snapshots: false }
}

const COMMANDS: [WritingCommand; 13] = [
    non_deleting("save", &["snapshot", "save"]),
    non_deleting("import", &["snapshot", "import", "file.db"]),
    non_deleting("export", &["snapshot", "export", "latest", "{place}/out.db"]),
    non_deleting("restore", &["restore", "latest", "--name", "m0", "--data-dir", "{place}/m0"]),
    non_deleting("hold", &["snapshot", "hold", "latest", "--reason", "a test"]),
    non_deleting("release", &["snapshot", "hold", "latest", "--release"]),
    non_deleting("audit", &["audit", "--level", "object"]),
    non_deleting("sign", &["repository", "sign"]),
    non_deleting("accept", &["repository", "accept", "--recipient", "{recipient}"]),
    non_deleting("keygen", &["keygen", "--dir", "{place}/keys"]),
    non_deleting(
        "init",
        &["--repository", "file://{place}/new", "init", "--recipient", "{recipient}"],
    ),
    WritingCommand {
        name: "delete",
        args: &["snapshot", "delete", "{old}", "--yes"],
        deletes_snapshots: true,
    },
    WritingCommand {
        name: "prune",
        args: &["prune", "--keep-last", "3", "--grace", "0s"],
        deletes_snapshots: true,
    },
];

/// A signed repository and a running etcd, on which commands are killed.
struct KillFixture {
    backup: BackupFixture,
    /// The directory for output files, which is emptied before each round.
    output_dir: PathBuf,
    cluster: Cluster,
}

impl KillFixture {
    /// Creates the fixture, with the repository and the output directory on `disk` if one is given.
    fn new(disk: Option<&Path>) -> Self {
        let mut backup = BackupFixture::without_repository();
        let cluster = Cluster::new(versions::newest(), 1, &backup.dir().join("live"));
        write_bulk(&cluster, 41, 4);
        backup.use_cluster(&cluster);

        let disk = disk.map_or_else(|| backup.dir().to_owned(), Path::to_owned);
        backup.repository = format!("file://{}", disk.join("repository").display());
        backup.set_env("ETCDR_REPOSITORY", &backup.repository.clone());
        backup.set_env("ETCDR_SIGNING_KEY", &backup.path("keys/signing.key"));
        backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("keys/signing.pub"));
        backup.run(&["init", "--recipient", &backup.recipient()]).assert_ok();

        let fixture = Self { backup, output_dir: disk.join("out"), cluster };
        fixture.ensure_snapshots();
        fixture.backup.run(&["snapshot", "export", "latest", "file.db"]).assert_ok();
        fixture
    }

    /// Saves snapshots until there are four, so that the deleting commands have some to remove.
    fn ensure_snapshots(&self) {
        while self.backup.snapshot_ids().len() < 4 {
            wait_for_next_second();
            self.backup.save();
        }
    }

    /// Returns the arguments of `command` with the placeholders filled in.
    fn expand_args(&self, command: &WritingCommand) -> Vec<String> {
        let ids = self.backup.snapshot_ids();
        let recipient = self.backup.recipient();
        let output_dir = self.output_dir.display().to_string();

        let expand = |arg: &&str| {
            let arg = arg.replace("{place}", &output_dir).replace("{recipient}", &recipient);
            arg.replace("{old}", ids.last().expect("a snapshot"))
        };
        command.args.iter().map(expand).collect()
    }

    /// Runs `command`, kills it, and checks the result. `fill` is a file and the seed with which it
    /// fills the disk first.
    fn kill_and_check(
        &self,
        command: &WritingCommand,
        killer: &mut RandomKiller,
        fill: Option<(&Path, u64)>,
    ) {
        drop(remove_tree(&self.output_dir));
        fs::create_dir_all(&self.output_dir).unwrap();
        self.ensure_snapshots();
        let before = self.ids();
        let args = self.expand_args(command);
        let args: Vec<_> = args.iter().map(String::as_str).collect();
        if let Some((filler, seed)) = fill {
            fill_disk(filler, &mut Rng(seed));
        }

        let mut running = self.backup.spawn(&args);
        killer.kill(&mut running);
        let context = format!("{}: {}", command.name, running.log());
        fill.iter().for_each(|(filler, _)| drop(fs::remove_file(filler)));

        let after = self.ids();
        let lost = before.difference(&after).count();
        assert!(lost == 0 || command.deletes_snapshots, "{context}: {before:?} {after:?}");
        for id in &after {
            self.backup.run(&["verify", id, "--level", "object"]).assert_ok();
        }
        self.assert_no_partial_files(&context);

        // The rerun must succeed, or fail only because the killed run had already finished.
        let rerun = self.backup.run(&args);
        let is_complete = matches!(rerun.code, 0 | 3) || self.was_completed(command, &rerun);
        assert!(is_complete, "{context}\nagain: {rerun:?}");
    }

    fn ids(&self) -> BTreeSet<String> {
        self.backup.snapshot_ids().into_iter().collect()
    }

    /// Returns `true` if the killed run completed its work, which explains why the rerun failed.
    fn was_completed(&self, command: &WritingCommand, rerun: &CommandOutput) -> bool {
        let exists = |name: &str| self.output_dir.join(name).exists();
        match command.name {
            "export" => exists("out.db"),
            "restore" => exists("m0"),
            "keygen" => files_under(&self.output_dir.join("keys")).len() == 6,
            "init" => exists("new/etcdr.json"),
            "delete" => rerun.stderr.contains(wording("snapshot.none")),
            _ => false,
        }
    }

    /// Asserts that the exported file and the generated keys are either complete or absent.
    fn assert_no_partial_files(&self, context: &str) {
        let export = self.output_dir.join("out.db");
        if export.exists() {
            let file = export.display().to_string();
            self.backup.run(&["verify", "--file", &file, "--level", "content"]).assert_ok();
        }

        // An incomplete set of keys has a marker file, which lets the next run set it aside.
        let keys = files_under(&self.output_dir.join("keys"));
        let has_marker = keys.iter().any(|name| name == ".etcdr-keygen");
        assert!(has_marker || matches!(keys.len(), 0 | 6), "{context}: {keys:?}");
    }
}

/// Fills the disk with the file `filler`, leaving up to 8 MiB free.
fn fill_disk(filler: &Path, rng: &mut Rng) {
    let error = fs::write(filler, vec![0; SMALL_DISK_BYTES]).expect_err("the disk is full");
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    let size = filler.metadata().map_or(0, |file| file.len());
    let free_bytes = rng.next_u64() % (8 << 20);
    let file = fs::File::options().write(true).open(filler).unwrap();
    file.set_len(size.saturating_sub(if free_bytes.is_multiple_of(3) { 0 } else { free_bytes }))
        .unwrap();
}

/// Kills `count` running commands, cycling through all of them, and then audits the repository.
fn run_kill_rounds(disk: Option<&Path>, count: usize, seed: u64) {
    let fixture = KillFixture::new(disk);
    let filler = disk.map(|disk| disk.join("filler"));
    let mut rng = Rng(seed);

    // Time each command once, so that the kills can be spread over its duration.
    let mut killers = COMMANDS.each_ref().map(|command| {
        drop(remove_tree(&fixture.output_dir));
        fs::create_dir_all(&fixture.output_dir).unwrap();
        fixture.ensure_snapshots();
        let args = fixture.expand_args(command);
        RandomKiller::timed(rng.next_u64(), || {
            let output = fixture.backup.run(&args.iter().map(String::as_str).collect::<Vec<_>>());
            assert!(matches!(output.code, 0 | 3), "{output:?}");
        })
    });

    for index in (0..COMMANDS.len()).cycle().take(count) {
        let killer = &mut killers[index];
        let earlier_kills = killer.kills();
        while killer.kills() == earlier_kills {
            let fill = filler.as_deref().map(|filler| (filler, rng.next_u64()));
            fixture.kill_and_check(&COMMANDS[index], killer, fill);
        }
    }

    let audit = fixture.backup.run(&["audit", "--level", "content"]);
    assert!(matches!(audit.code, 0 | 3), "{audit:?}");
    drop(fixture.cluster);
}

#[test]
#[ignore = "extended: randomized loop"]
fn killing_any_command_at_a_random_time_loses_nothing() {
    run_kill_rounds(None, rounds(COMMANDS.len()), 42);
}

/// Reruns this test in a mount namespace, with a small file system mounted at `SMALL_DISK`.
#[test]
#[ignore = "extended: randomized loop"]
fn killing_any_command_on_a_full_disk_loses_nothing() {
    if let Some(disk) = std::env::var_os("SMALL_DISK") {
        let seed = std::env::var("ETCDR_TEST_SEED").ok().and_then(|text| text.parse().ok());
        return run_kill_rounds(Some(Path::new(&disk)), rounds(COMMANDS.len()), seed.unwrap_or(42));
    }
    if !namespaces::available() {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    // Split the rounds over several processes, so that none exceeds the process timeout.
    let mut remaining = rounds(COMMANDS.len());
    let mut seed = 42;
    while remaining > 0 {
        let count = remaining.min(COMMANDS.len());
        rerun_on_small_disk(dir.path(), count, seed);
        remaining -= count;
        seed += 1;
    }
}

fn rerun_on_small_disk(dir: &Path, count: usize, seed: u64) {
    let script = "mount -t tmpfs -o size=$4 none \"$2\" || exit 99
         exec \"$1\" --exact \"$3\" --include-ignored --nocapture";
    let mut unshare = command("unshare");
    unshare.args(["-Urm", "/bin/sh", "-uc", script, "sh"]);
    unshare.arg(std::env::current_exe().unwrap()).arg(dir);
    unshare.arg(std::thread::current().name().unwrap()).arg(SMALL_DISK_BYTES.to_string());
    unshare.env("SMALL_DISK", dir).env("ETCDR_BIN", etcdr_tests::backup::etcdr_binary());
    unshare.env("ETCDR_TEST_ROUNDS", count.to_string());
    unshare.env("ETCDR_TEST_SEED", seed.to_string());

    let output = run_long_job(&mut unshare).assert_ok();
    assert!(output.stdout_text().contains(" 1 passed;"), "the test did not run: {output:?}");
    eprintln!("{}", output.stderr);
}
