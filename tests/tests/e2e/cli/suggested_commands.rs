//! Tests that every command which etcdr prints works when it is pasted into a shell.
//!
//! A printed command must be complete and quoted, and must use absolute paths. The tests first
//! replace the uppercase placeholders, as the output instructs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use etcdr_schemas::Subcommand;
use etcdr_tests::backup::{BackupFixture, etcdr_binary, files_under};
use etcdr_tests::certs::Certs;
use etcdr_tests::etcd::{Cluster, ClusterSettings, free_port};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::process::{BackgroundProcess, CommandOutput, command, notice_text, run_to_exit};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use serde_json::Value;

use crate::{backup_with_snapshot, boot_restored, run_in_namespace};

/// Returns a command that runs `script` in `/`, with no etcdr settings in its environment. `PATH`
/// includes `binary_dir` and the etcd tools.
fn shell_command(script: &str, binary_dir: &Path) -> std::process::Command {
    let mut shell = command("/bin/sh");
    let path = std::env::var("PATH").unwrap_or_default();
    let tools = versions::newest().dir.display().to_string();
    shell.env("PATH", format!("{}:{tools}:{path}", binary_dir.display()));
    shell.args(["-euc", script]).current_dir("/");
    shell
}

/// Returns a directory that contains the binary under test as `etcdr`.
fn bin_dir(backup: &BackupFixture) -> PathBuf {
    let dir = PathBuf::from(backup.path("programs"));
    std::fs::create_dir_all(&dir).unwrap();
    let link = dir.join("etcdr");
    if !link.exists() {
        std::os::unix::fs::symlink(etcdr_binary().canonicalize().unwrap(), link).unwrap();
    }
    dir
}

/// Runs a command line in a clean shell. Panics if the command fails, but accepts warnings.
#[track_caller]
fn run_line(line: &str, backup: &BackupFixture) -> CommandOutput {
    let output = run_to_exit(&mut shell_command(line, &bin_dir(backup)), &[]);
    assert!(matches!(output.code, 0 | 3), "{line}\n{} {}", output.stderr, output.stdout_text());
    output
}

fn string_array(value: &Value) -> Vec<String> {
    let elements = value.as_array().unwrap_or_else(|| panic!("no list: {value}")).iter();
    elements.map(|text| text.as_str().unwrap().to_owned()).collect()
}

/// Returns the member name and the command of each entry in a JSON array.
fn member_commands(value: &Value) -> Vec<(String, String)> {
    let elements = value.as_array().unwrap_or_else(|| panic!("no list: {value}")).iter();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    elements.map(|entry| (text(&entry["member"]), text(&entry["command"]))).collect()
}

/// Returns the value that follows the flag `name` in a command line.
fn flag_value<'a>(line: &'a str, name: &str) -> &'a str {
    let rest = line.split_once(&format!(" {name} ")).unwrap_or_else(|| panic!("{name}: {line}")).1;
    rest.split(' ').next().unwrap()
}

/// Waits until etcd accepts a write at `client_url`. Panics if any process in `running` exits.
#[track_caller]
fn wait_until_serving(running: &mut [BackgroundProcess], client_url: &str, extra_args: &[String]) {
    let started = Instant::now();
    loop {
        let mut ctl = command(versions::newest().tool("etcdctl"));
        ctl.args(["--endpoints", client_url]).args(extra_args);
        if run_to_exit(ctl.args(["put", "a", "b"]), &[]).code == 0 {
            return;
        }

        let alive = running.iter_mut().all(BackgroundProcess::is_running);
        let logs: Vec<_> = running.iter().map(BackgroundProcess::log).collect();
        assert!(alive && started.elapsed().as_secs() < 60, "{}", logs.join("\n---\n"));
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Starts a command line in the background, and writes its output to `<name>.log`.
fn spawn_line(line: &str, backup: &BackupFixture, name: &str) -> BackgroundProcess {
    let log = PathBuf::from(backup.path(&format!("{name}.log")));
    BackgroundProcess::start(&mut shell_command(&format!("exec {line}"), &bin_dir(backup)), &log)
}

/// Replaces the placeholders in `line` with `values`. A placeholder that the receipt does not list
/// is left unchanged, so the command fails.
fn fill_placeholders(line: &str, receipt: &Value, values: &[(&str, &str)]) -> String {
    let listed: Vec<_> = receipt["placeholders"].as_array().cloned().unwrap_or_default();
    let is_listed = |word: &str| listed.iter().any(|listed| listed["word"] == word);
    let fill_word = |word: &str| match values.iter().find(|(name, _)| *name == word) {
        Some((name, value)) if is_listed(name) => (*value).to_owned(),
        _ => word.to_owned(),
    };
    line.split(' ').map(fill_word).collect::<Vec<_>>().join(" ")
}

/// Restores the first member with relative paths, the name `latest`, and a space in the directory
/// name. The printed commands must restore the same snapshot for the other members.
#[test]
fn printed_commands_restore_and_start_the_other_members() {
    let (backup, id) = backup_with_snapshot(versions::newest());
    let peers: Vec<_> =
        ["a", "b", "c"].map(|name| format!("{name}=http://127.0.0.1:{}", free_port())).into();
    let cluster = peers.join(",");

    // Refer to the repository and the decryption key by relative paths.
    let mut backup = backup;
    let repository = "./repository";
    backup.set_env("ETCDR_REPOSITORY", repository);
    backup.set_env("ETCDR_IDENTITY", "keys/identity.txt");

    let args = ["restore", "latest", "--name", "a", "--data-dir", "new dir", "--initial-cluster"];
    let receipt = backup.run_json(&[&args[..], &[&cluster, "--drop-leases"]].concat());
    let dir = backup.path("new dir");
    let other_members = member_commands(&receipt["plan"]["member_commands"]);
    assert_eq!(other_members.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), ["b", "c"]);

    let hash = receipt["hash_kv"]["hash"].to_string();
    let mut lines = vec![("a".to_owned(), string_array(&receipt["start_commands"]).remove(0))];
    let host_dir = |name: &str| backup.path(&format!("machine of {name}"));
    std::fs::rename(&dir, host_dir("a")).unwrap();
    for (name, line) in other_members {
        assert!(line.contains(&id) && !line.contains("latest"), "{line}");
        let text = run_line(&line, &backup).stdout_text();
        assert!(text.contains(&hash), "another hash:\n{text}");
        let start_line = text.lines().find(|line| line.trim().starts_with("etcd --name")).unwrap();
        lines.push((name.clone(), start_line.trim().to_owned()));
        std::fs::rename(&dir, host_dir(&name)).unwrap();
    }

    // Simulate one host per member by replacing the printed path with that member's directory.
    let client_urls: Vec<_> =
        lines.iter().map(|_| format!("http://127.0.0.1:{}", free_port())).collect();
    let mut running: Vec<_> = lines
        .iter()
        .zip(&client_urls)
        .map(|((name, line), client_url)| {
            let line = line.replace(&dir, &host_dir(name));
            spawn_line(
                &fill_placeholders(&line, &receipt, &[("CLIENT_URLS", client_url)]),
                &backup,
                name,
            )
        })
        .collect();
    client_urls.iter().for_each(|client_url| wait_until_serving(&mut running, client_url, &[]));
}

/// A member that is recorded in the snapshot gets its client URLs back, so its start command has no
/// placeholders.
#[test]
fn printed_start_command_of_a_single_member_needs_no_changes() {
    let backup = BackupFixture::without_repository();
    let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    let peer = format!("http://127.0.0.1:{}", free_port());
    let cluster = format!("m0={peer}");
    let data_dir = backup.path("it's new");
    let receipt = backup.run_json(&[
        "restore",
        "--file",
        &file,
        "--name",
        "m0",
        "--data-dir",
        &data_dir,
        "--initial-cluster",
        &cluster,
    ]);

    assert!(receipt.get("placeholders").is_none(), "{receipt}");
    let line = string_array(&receipt["start_commands"]).remove(0);
    let mut running = [spawn_line(&line, &backup, "m0")];
    wait_until_serving(&mut running, flag_value(&line, "--advertise-client-urls"), &[]);
}

#[test]
#[ignore = "extended: slow"]
fn printed_start_command_configures_tls() {
    let certs = Certs::new();
    let mut backup = BackupFixture::new();
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::with_settings(
        versions::newest(),
        1,
        dir.path(),
        ClusterSettings::mutual_tls(&certs),
    );
    let path_text = |path: &Path| path.display().to_string();
    backup.set_env("ETCDCTL_ENDPOINTS", cluster.endpoint());
    backup.set_env("ETCDCTL_CACERT", &path_text(&certs.ca));
    backup.set_env("ETCDCTL_CERT", &path_text(&certs.client.cert));
    backup.set_env("ETCDCTL_KEY", &path_text(&certs.client.key));
    backup.save();
    drop(cluster);

    let peer = format!("m0=https://127.0.0.1:{}", free_port());
    let data_dir = backup.path("d");
    let receipt = backup.run_json(&[
        "restore",
        "latest",
        "--name",
        "m0",
        "--data-dir",
        &data_dir,
        "--initial-cluster",
        &peer,
    ]);

    let cert = path_text(&certs.server.cert);
    let key = path_text(&certs.server.key);
    let ca = path_text(&certs.ca);
    let values = [
        ("CERT_FILE", cert.as_str()),
        ("KEY_FILE", key.as_str()),
        ("CA_FILE", ca.as_str()),
        ("PEER_CERT_FILE", cert.as_str()),
        ("PEER_KEY_FILE", key.as_str()),
        ("PEER_CA_FILE", ca.as_str()),
    ];
    assert_eq!(receipt["placeholders"].as_array().unwrap().len(), values.len(), "{receipt}");
    let line = fill_placeholders(&string_array(&receipt["start_commands"])[0], &receipt, &values);

    let mut running = [spawn_line(&line, &backup, "m0")];
    let client_url = flag_value(&line, "--advertise-client-urls");
    assert!(client_url.starts_with("https://"), "{line}");
    wait_until_serving(&mut running, client_url, &ClusterSettings::mutual_tls(&certs).client_args);

    // Like the original cluster, the restored member rejects a client without a certificate.
    let mut ctl = command(versions::newest().tool("etcdctl"));
    ctl.args(["--endpoints", client_url, "--cacert", &ca, "get", "a"]);
    assert_ne!(run_to_exit(&mut ctl, &[]).code, 0);
}

/// A restore with `--replace` and no `--name` keeps the replaced member's name and peer URL. The
/// printed undo command restores the old data, and clients never see the revision decrease.
#[test]
fn printed_undo_command_restores_the_old_data_at_a_higher_revision() {
    let mut backup = BackupFixture::new();
    let version = versions::newest();
    let cluster = Cluster::new(version, 1, Path::new(&backup.path("live")));
    backup.use_cluster(&cluster);
    cluster.ctl(&["put", "/a", "1"]);
    backup.save();
    cluster.ctl(&["put", "/a", "2"]);

    // Wait for etcd to commit the write to its database, which lags by 100 ms. A write that exists
    // only in the WAL of a killed etcd is not restored.
    let revision = cluster.revision();
    let database = cluster.members[0].data_dir.join("member/snap/db");
    let stored_revision = || crate::recover::revision_of(&database);
    let is_committed = || stored_revision().is_some_and(|stored| stored.0 >= revision);
    wait_until("etcd commits the write", is_committed, || cluster.log());
    let members = cluster.members.clone();
    let data_dir = members[0].data_dir.display().to_string();
    let peer = members[0].peer_url.clone();
    drop(cluster);

    let receipt = backup.run_json(&["restore", "latest", "--data-dir", &data_dir, "--replace"]);
    let member = &receipt["plan"]["members"][0];
    assert_eq!((&member["name"], &member["peer_urls"][0]), (&"m0".into(), &peer.clone().into()));
    let inferred = notice_text(&receipt, "restore.member_inferred");
    assert!(inferred.contains(wording("restore.member-from-replaced")), "{inferred}");

    let cluster = boot_restored(version, members.clone());
    assert!(cluster.ctl(&["get", "/a"]).contains('1'));
    // After the revision bump, this write has a far higher revision than the replaced data.
    cluster.ctl(&["put", "/a", "3"]);
    let revision_before_undo = cluster.revision();
    drop(cluster);

    let undo = receipt["undo_command"].as_str().unwrap();
    let receipt_text = std::fs::read_to_string(format!("{data_dir}.etcdr-receipt.txt")).unwrap();
    let moved_dir = receipt["moved_aside"][0]["to"].as_str().unwrap();
    let moved_receipt_text =
        std::fs::read_to_string(format!("{moved_dir}.etcdr-receipt.txt")).unwrap();
    assert!(
        receipt_text.contains(undo) && moved_receipt_text.contains(undo),
        "{undo}\n{receipt_text}\n{moved_receipt_text}"
    );

    run_line(undo, &backup);
    let cluster = boot_restored(version, members);
    assert!(cluster.ctl(&["get", "/a"]).contains('2'));
    assert!(
        cluster.revision() > revision_before_undo + 1_000_000,
        "{} {revision_before_undo}",
        cluster.revision()
    );
}

/// If the data directory is a mount point, the old files are moved to a subdirectory, and the undo
/// command restores them from there.
#[test]
fn printed_undo_command_works_on_a_mount_point() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    let script = format!(
        "PATH={}:$PATH; mkdir d && mount -t tmpfs none d || exit 99
        etcdr snapshot restore {file} --data-dir d --name old --initial-advertise-peer-urls \
            http://10.9.8.7:2380 >&2 || exit 98
        etcdr restore latest --data-dir d --replace --drop-leases >&2 || exit 97
        undo=$(grep '^  etcdr restore --file' d.etcdr-receipt.txt)
        cd / && sh -c \"$undo -o json\"",
        bin_dir(&backup).display()
    );
    let Some(output) = run_in_namespace(&backup, &script) else { return };
    let receipt = output.assert_ok().json();
    let member = &receipt["plan"]["members"][0];
    assert_eq!(
        (&member["name"], &member["peer_urls"][0]),
        (&"old".into(), &"http://10.9.8.7:2380".into())
    );
    let bumped_revision = receipt["plan"]["bump"]["to"].as_i64().unwrap();
    assert!(bumped_revision > 2_000_000_000, "{bumped_revision} is not above what was replaced");
}

/// Restores one of three members, and adds a second member with the printed join command.
#[test]
#[ignore = "extended: slow"]
fn printed_join_command_adds_a_member_to_a_restored_member() {
    let mut backup = BackupFixture::new();
    let version = versions::newest();
    let cluster = Cluster::new(version, 3, Path::new(&backup.path("live")));
    backup.use_cluster(&cluster);
    cluster.ctl(&["put", "/a", "1"]);
    backup.save();
    let mut members = cluster.members.clone();
    drop(cluster);
    members.truncate(2);

    let data_dir = members[0].data_dir.display().to_string();
    let receipt = backup.run_json(&["restore", "latest", "--data-dir", &data_dir, "--replace"]);
    assert_eq!(receipt["plan"]["members"].as_array().unwrap().len(), 1, "{receipt}");
    let mut join_commands = member_commands(&receipt["plan"]["join_commands"]);
    join_commands.sort();
    assert_eq!(
        join_commands.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(),
        ["m1", "m2"]
    );

    let line = string_array(&receipt["start_commands"]).remove(0);
    let mut running = vec![spawn_line(&line, &backup, "m0")];
    wait_until_serving(&mut running, flag_value(&line, "--advertise-client-urls"), &[]);

    let settings = run_line(&join_commands[0].1, &backup).stdout_text();
    let settings = settings.lines().filter(|line| line.starts_with("ETCD_"));
    let settings = settings.collect::<Vec<_>>().join(" ");
    let client_url = format!("http://127.0.0.1:{}", free_port());
    let join_line = format!(
        "env {settings} etcd --data-dir {} --listen-peer-urls {} --listen-client-urls {client_url} \
         --advertise-client-urls {client_url}",
        backup.path("next"),
        members[1].peer_url,
    );
    running.push(spawn_line(&join_line, &backup, "m1"));

    // A learner serves only serializable reads.
    let started = Instant::now();
    loop {
        let mut ctl = command(version.tool("etcdctl"));
        ctl.args(["--endpoints", &client_url, "get", "/a"]);
        let output = run_to_exit(ctl.args(["--consistency", "s"]), &[]);
        if output.stdout_text().contains('1') {
            return;
        }
        assert!(started.elapsed().as_secs() < 60, "{output:?}\n{}", running[1].log());
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Restores all members on one host. The printed commands must copy each data directory to its
/// member's host.
#[test]
fn printed_copy_commands_send_each_directory_to_its_host() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    let restore_dir = backup.path("all members");
    let cluster = "a=https://etcd-a.test:2380,b=https://10.9.8.7:2380,c=https://[fd00::7]:2380";
    let receipt = backup.run_json(&[
        "restore",
        "latest",
        "--all-members",
        &restore_dir,
        "--initial-cluster",
        cluster,
    ]);
    let copy_commands = member_commands(&receipt["copy_commands"]);
    assert_eq!(copy_commands.len(), 3, "{receipt}");

    // A fake `ssh` simulates each host as a directory with the host's name.
    let ssh = bin_dir(&backup).join("ssh");
    let hosts_dir = backup.path("machines");
    let script = format!(
        "#!/bin/sh\nset -e\nhost=$1; shift\nmkdir -p '{hosts_dir}'/$host\n\
         [ \"$*\" = 'tar -C / -xpf -' ]\nexec tar -C '{hosts_dir}'/$host -xpf -\n"
    );
    // A process that another test forks could keep a file written here open, and so unexecutable.
    let script_file = backup.path("ssh.sh");
    std::fs::write(&script_file, script).unwrap();
    run_to_exit(command("install").arg(&script_file).arg(&ssh), &[]).assert_ok();

    for ((name, line), host) in copy_commands.iter().zip(["etcd-a.test", "10.9.8.7", "fd00::7"]) {
        run_line(line, &backup);
        let local_files = files_under(&Path::new(&restore_dir).join(name));
        let remote_files =
            files_under(Path::new(&format!("{hosts_dir}/{host}{restore_dir}/{name}")));
        assert!(
            !local_files.is_empty() && local_files == remote_files,
            "{line}\n{local_files:?}\n{remote_files:?}"
        );
    }

    // If all members are local, there is nothing to copy.
    let local = "a=http://127.0.0.1:1,b=http://localhost:2";
    let restore_dir = backup.path("here");
    let receipt = backup.run_json(&[
        "restore",
        "latest",
        "--all-members",
        &restore_dir,
        "--initial-cluster",
        local,
    ]);
    assert!(receipt.get("copy_commands").is_none(), "{receipt}");
}

#[test]
fn command_printed_after_the_demo_works() {
    let mut backup = BackupFixture::without_repository();
    backup.set_env("ETCD_BIN_DIR", &versions::newest().dir.display().to_string());

    let text = backup.run(&["demo", "--keys", "100"]).assert_ok().stdout_text();
    let lines = text.lines().skip_while(|line| !line.starts_with(wording("demo.next-steps")));
    let lines: Vec<_> = lines.skip(1).collect();
    assert_eq!(lines.len(), 1, "{text}");
    assert!(run_line(lines[0], &backup).stdout_text().contains("--repository"));
}

/// The commands that an error suggests include the flags that were passed to the failed command.
#[test]
fn suggested_command_includes_the_repository_flag() {
    let (mut backup, _) = backup_with_snapshot(versions::newest());
    backup.unset_env("ETCDR_REPOSITORY");
    let repository = backup.repository.clone();
    let output =
        backup.run(&["verify", "latest~5", "--repository", &repository, "--cluster", "default"]);
    let line = output.stderr.split('`').nth(1).unwrap_or_else(|| panic!("{}", output.stderr));
    assert!(line.starts_with("etcdr snapshot list --repository file://"), "{}", output.stderr);
    run_line(line, &backup);
}

/// Returns the text of each source file of the product, without its test module.
fn product_sources() -> Vec<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut texts = Vec::new();
    for crate_dir in ["agent", "cli", "crates", "restore-engine", "schemas"] {
        let sources = root.join(crate_dir);
        let is_source = |file: &&String| file.contains("src/") && file.ends_with(".rs");
        for file in files_under(&sources).iter().filter(is_source) {
            let text = std::fs::read_to_string(sources.join(file)).unwrap();
            texts.push(text.split("#[cfg(test)]").next().unwrap_or_default().to_owned());
        }
    }
    texts
}

/// Returns the flags among the string literals of the method calls that `code` starts with.
fn flags_in_call_chain(code: &str) -> Vec<&str> {
    let mut depth = 0;
    let end = code.find(|c| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        depth < 0 || depth == 0 && matches!(c, ',' | ';' | ']' | '}')
    });
    let literals = code[..end.unwrap_or(code.len())].split('"').skip(1).step_by(2);
    literals.filter(|literal| literal.starts_with("--")).collect()
}

#[test]
fn typed_commands_have_only_flags_that_exist() {
    let backup = BackupFixture::without_repository();
    let sources = product_sources().concat();
    let mut checked = 0;

    // A rerun has no subcommand of its own.
    for subcommand in Subcommand::ALL.iter().filter(|candidate| **candidate != Subcommand::Rerun) {
        let words = subcommand.command().subcommand;
        let args: Vec<_> = words.iter().map(String::as_str).chain(["--help"]).collect();
        let help = backup.run(&args).assert_ok().stdout_text();
        let documented: BTreeSet<_> =
            help.split(|c: char| !c.is_alphanumeric() && c != '-').collect();

        let name = format!("Subcommand::{subcommand:?}");
        let chains = sources.split(&name).skip(1).filter(|rest| rest.trim_start().starts_with('.'));
        for flag in chains.flat_map(flags_in_call_chain) {
            assert!(documented.contains(flag), "{words:?} has no flag {flag}");
            checked += 1;
        }
    }
    assert!(checked > 30, "only {checked} flags were found in the sources");
}

/// Every `etcdr` command that the sources quote in backticks must exist, and so must its flags.
#[test]
fn commands_quoted_in_messages_and_doc_comments_exist() {
    let backup = BackupFixture::without_repository();
    let mut quoted_commands = BTreeSet::new();
    for text in product_sources() {
        // Ordinary comments never reach a user, and may quote a mistyped command.
        let lines = text.lines().filter(|line| !line.trim_start().starts_with("// "));
        let text = lines.collect::<Vec<_>>().join("\n");
        // Join the lines of continued string literals, and remove doc comment markers.
        let text = text.replace("\\\n", "").replace("///", "").replace("//!", "");
        let spans = text.split('`').skip(1).filter(|span| span.starts_with("etcdr "));
        let short = spans.filter(|span| span.len() < 200 && !span.contains('"'));
        quoted_commands
            .extend(short.map(|span| span.split_whitespace().collect::<Vec<_>>().join(" ")));
    }
    assert!(quoted_commands.len() > 20, "{quoted_commands:?}");

    let recipient = backup.recipient();
    let placeholders: &[(&str, &str)] = &[
        ("AGE", &recipient),
        ("NAME", "latest"),
        ("{id}", "20261122T070000Z-r00000000000000012345-1a2b3c4d"),
        ("{base}", "20261122T070000Z-r00000000000000012345-1a2b3c4d"),
        ("--missing {}", "--missing 20261122T070000Z-r00000000000000012345-1a2b3c4d"),
        ("REVISION", "190411"),
        ("@TIME", "@2026-11-22T07:00:00Z"),
        ("{name}", "now"),
        ("{shell}", "bash"),
        (" ID", " 20261122T070000Z-r00000000000000012345-1a2b3c4d"),
        ("…", ""),
    ];

    for line in &quoted_commands {
        let mut command_line = line.clone();
        for (word, value) in placeholders {
            command_line = command_line.replace(word, value);
        }
        // Ignore output redirection, which the shell handles.
        let command_line = command_line.split('>').next().unwrap_or_default();
        let args: Vec<_> = command_line.split_whitespace().skip(1).chain(["--help"]).collect();
        let output = backup.run(&args);
        assert_eq!(output.code, 0, "`{line}` is no command: {}", output.stderr);
    }
}
