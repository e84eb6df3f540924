//! Tests that the commands in the README, tutorial and runbooks work when they are run in order.

use std::path::Path;

use etcdr_tests::backup::{BackupFixture, etcdr_binary};
use etcdr_tests::certs::Certs;
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember, free_port, initial_cluster};
use etcdr_tests::process::{CommandOutput, command, run_to_exit};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions;
use serde_json::Value;

use crate::stream::{archiving_agent, wait_for_archive};
use crate::{backup_with_snapshot, one_member_cluster, run_in_namespace};

pub(crate) fn shell_blocks(document: &str, headings: &[&str]) -> String {
    code_blocks(document, "sh", headings)
}

/// Concatenates the code blocks in language `wanted` that are in one of the sections or subsections
/// with `headings`, or all of them if `headings` is empty.
fn code_blocks(document: &str, wanted: &str, headings: &[&str]) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(document);
    let text = std::fs::read_to_string(path).unwrap();
    for heading in headings {
        assert!(text.contains(&format!("## {heading}\n")), "{document} lacks {heading:?}");
    }

    let (mut section, mut subsection) = ("", "");
    let mut language = None;
    let mut script = String::new();
    for line in text.lines() {
        if let Some(fence) = line.strip_prefix("```") {
            language = language.is_none().then_some(fence);
        } else if language == Some(wanted) {
            if headings.is_empty() || headings.contains(&section) || headings.contains(&subsection)
            {
                script.extend([line, "\n"]);
            }
        } else if language.is_none() {
            if let Some(heading) = line.strip_prefix("## ") {
                (section, subsection) = (heading, "");
            } else if let Some(heading) = line.strip_prefix("### ") {
                subsection = heading;
            }
        }
    }
    assert!(!script.is_empty(), "{document} has no block below {headings:?}");
    script
}

/// Returns the first code block in `language` from a document.
fn first_code_block(document: &str, language: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(document);
    let text = std::fs::read_to_string(path).unwrap();
    let (_, rest) = text.split_once(&format!("```{language}\n")).expect("a block");
    rest.split("```").next().unwrap().to_owned()
}

/// Runs `script` in a shell in `dir`, and returns its combined stdout and stderr.
///
/// Exit code 3 from `etcdr` is a warning and does not fail the script. So that the script also
/// passes on a slow host, `kill` waits for etcd to exit, and `sleep` waits until the etcd at
/// `client_url` is healthy.
#[track_caller]
fn run_script(dir: &Path, script: &str, client_url: &str) -> String {
    let script = format!(
        "set -eu
        exec 2>&1
        trap 'command kill ${{ETCD_PID:-}} 2>/dev/null || true' EXIT
        etcdr() {{ \"$UNDER_TEST\" \"$@\" || [ $? = 3 ]; }}
        kill() {{ command kill \"$@\"; wait \"$@\" || true; }}
        sleep() {{
            command sleep \"$1\"
            [ \"$1\" = 1 ] || timeout 60 env -u ETCDCTL_ENDPOINTS sh -c \\
                'until etcdctl --endpoints {client_url} endpoint health; do sleep 0.2; done' \\
                >/dev/null 2>&1
        }}\n{script}"
    );

    let file = dir.join("typed.sh");
    std::fs::write(&file, script).unwrap();
    let mut shell = command("sh");
    let path = std::env::var("PATH").unwrap_or_default();
    let tools = versions::newest().dir.display();
    shell.env("PATH", format!("{tools}:{path}")).env("UNDER_TEST", etcdr_binary());

    let output = run_to_exit(shell.arg(&file).current_dir(dir), &[]);
    assert_eq!(output.code, 0, "{}", output.stdout_text());
    output.stdout_text()
}

#[track_caller]
fn assert_contains_all(transcript: &str, parts: &[&str]) {
    for part in parts {
        assert!(transcript.contains(part), "{part:?} is not in:\n{transcript}");
    }
}

/// Returns the `text` code blocks of a document that are not part of `transcript`. Spacing, IDs,
/// times and sizes are not compared, because they differ between runs.
fn unmatched_output_blocks(document: &str, transcript: &str) -> Vec<String> {
    let normalize = |text: &str| -> String {
        let varies = |word: &str| {
            let is_long_number = word.len() > 3 && word.contains(|c: char| c.is_ascii_digit());
            is_long_number || word == "B" || word == "KiB"
        };
        let words: Vec<_> = text.split_whitespace().collect();
        let masked = words.iter().enumerate().map(|(index, word)| {
            let is_size = matches!(words.get(index + 1), Some(&("B" | "KiB")));
            if is_size || varies(word) { "#" } else { word }
        });
        masked.collect::<Vec<_>>().join(" ")
    };

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(document);
    let text = std::fs::read_to_string(path).unwrap();
    let transcript = normalize(transcript);
    let blocks = text.split("```text\n").skip(1).filter_map(|rest| rest.split("```").next());
    blocks.filter(|block| !transcript.contains(&normalize(block))).map(str::to_owned).collect()
}

/// Asserts that `outputs` have every line of the `text` blocks in a section of a how-to guide.
/// Numbers, IDs and paths are not compared, because they differ between hosts.
#[track_caller]
pub(crate) fn assert_guide_shows(guide: &str, heading: &str, outputs: &[&CommandOutput]) {
    let normalize = |text: &str| {
        let varies = |word: &str| word.contains(|c: char| c.is_ascii_digit() || c == '/');
        let words = text.split_whitespace().map(|word| if varies(word) { "#" } else { word });
        // Test hosts pass this flag, and printed commands repeat it.
        words.collect::<Vec<_>>().join(" ").replace(" --manifests #", "")
    };
    let transcript: String =
        outputs.iter().flat_map(|output| [output.stderr.clone(), output.stdout_text()]).collect();
    let printed = normalize(&transcript);
    for line in code_blocks(&format!("docs/how-to/{guide}"), "text", &[heading]).lines() {
        assert!(printed.contains(&normalize(line)), "{line:?} is not in:\n{transcript}");
    }
}

#[test]
fn readme_command_drills_a_file_of_etcdctl() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(versions::newest(), 1, dir.path());
    cluster.ctl(&["put", "/a", "1"]);
    let files = tempfile::tempdir().unwrap();
    let files = files.path().display();
    cluster.ctl(&["snapshot", "save", &format!("{files}/etcd.db")]);

    let script = shell_blocks("README.md", &["Test the snapshots that you have"]);
    let script = script.replace("/var/backups/etcd", &files.to_string());
    let work_dir = tempfile::tempdir().unwrap();
    let transcript = run_script(work_dir.path(), &script, cluster.endpoint());
    assert_contains_all(&transcript, &["restore verified"]);
}

#[test]
fn tutorial_commands_restore_the_saved_keys() {
    let dir = tempfile::tempdir().unwrap();
    let client_port = free_port().to_string();
    let peer_port = free_port().to_string();
    // Without a home directory, etcdr prints a note that a reader does not see.
    let script = format!("export HOME=\"$PWD\"\n{}", shell_blocks("docs/start-here.md", &[]));
    let script = script.replace("12379", &client_port).replace("12380", &peer_port);
    let transcript = run_script(dir.path(), &script, &format!("http://127.0.0.1:{client_port}"));

    assert_contains_all(
        &transcript,
        &["saved revision 6 of cluster default", "hello 5", "1000000006"],
    );
    let unmatched = unmatched_output_blocks("docs/start-here.md", &transcript);
    assert!(unmatched.is_empty(), "{unmatched:#?} is not in:\n{transcript}");
    let altered = transcript.replace("5 live keys", "4 live keys");
    assert_eq!(unmatched_output_blocks("docs/start-here.md", &altered).len(), 1);
    assert!(!transcript.contains("too late for the snapshot"), "{transcript}");
    assert!(!dir.path().join("etcdr-tutorial").exists(), "the tutorial cleans up");
}

#[test]
fn point_in_time_example_restores_the_deleted_key() {
    let dir = tempfile::tempdir().unwrap();
    let client_port = free_port().to_string();
    let peer_port = free_port().to_string();
    let example = shell_blocks("docs/point-in-time-tutorial.md", &[])
        .replace("12379", &client_port)
        .replace("12380", &peer_port)
        // `$!` must be the agent, not a subshell that runs the `etcdr` function.
        .replace("etcdr agent", "\"$UNDER_TEST\" agent")
        .replace("do sleep 1; done", "do retry; done");
    let script = format!(
        "trap 'command kill ${{AGENT_PID:-}} ${{ETCD_PID:-}} 2>/dev/null || true' EXIT
        tries=0
        retry() {{
            [ $((tries += 1)) -lt 200 ] || {{ cat agent.log; exit 1; }}
            command sleep 0.2
        }}
        {example}"
    );

    let transcript = run_script(dir.path(), &script, &format!("http://127.0.0.1:{client_port}"));
    assert_contains_all(&transcript, &["@r4", "/app/color\ngreen\n"]);
    assert!(!dir.path().join("etcdr-pitr").exists(), "the example cleans up");
}

/// The test starts the new member between the documented commands. It also retries `etcdctl` as an
/// operator would, because etcd rejects membership changes until the members have been connected
/// for a few seconds.
#[test]
#[ignore = "extended: slow"]
fn drill_and_member_replacement_runbooks_work() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 3, Path::new(&backup.path("live")));
    backup.use_cluster(&cluster);
    for value in ["1", "2"] {
        cluster.put("/a", value);
        backup.save();
    }

    let peer = &cluster.members[2].peer_url;
    let drills = shell_blocks("docs/drills.md", &["Custom checks", "Scenarios"]);
    let page = "docs/how-to/restore-one-member.md";
    let replace = shell_blocks(page, &["1. Remove the member and add it again"])
        .replace("LOST=c PEER=https://10.0.0.3:2380", &format!("LOST=m2 PEER={peer}"));
    let promote = shell_blocks(page, &["3. Promote the new member"]);
    let client_url = format!("http://127.0.0.1:{}", free_port());
    let script = format!(
        "export ETCDR_REPOSITORY={} ETCDR_IDENTITY={} ETCDCTL_ENDPOINTS={}
        etcdctl() {{
            for again in $(seq 60); do
                command etcdctl \"$@\" && return
                command sleep 1
            done
            return 1
        }}
        {drills}
        {replace}
        etcd --name m2 --data-dir new-member --initial-cluster-state existing \
            --initial-cluster {} --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} \
            --listen-client-urls {client_url} --advertise-client-urls {client_url} >etcd.log 2>&1 &
        ETCD_PID=$!
        until command etcdctl member list | grep -q ', m2, '; do command sleep 1; done
        {promote}
        etcdctl member list",
        backup.repository,
        backup.path("keys/identity.txt"),
        cluster.endpoint(),
        initial_cluster(&cluster.members),
    );

    let dir = tempfile::tempdir().unwrap();
    let transcript = run_script(dir.path(), &script, cluster.endpoint());
    assert_contains_all(
        &transcript,
        &["restore verified", "passed: detection of", "promoted in cluster"],
    );
    let voters = transcript.lines().rev().take(3).filter(|line| line.ends_with("false"));
    assert_eq!(voters.count(), 3, "{transcript}");
    for restored in ["etcd-new/c", "etcd-before/c"] {
        assert!(dir.path().join(restored).is_dir(), "{restored} is missing: {transcript}");
    }
}

#[test]
fn replication_guide_commands_copy_recover_and_repair() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(versions::newest(), 1, dir.path());
    cluster.ctl(&["put", "/a", "1"]);

    let work_dir = tempfile::tempdir().unwrap();
    let root = work_dir.path().display().to_string();
    let page = "docs/how-to/second-repository.md";
    let localize = |text: String| {
        let text =
            text.replace("s3://backups-", &format!("file://{root}/")).replace("/etcd\n", "\n");
        text.replace("/etc/etcdr", &root)
    };

    let config = format!(
        "{}restore:\n  identities: [{root}/keys/identity.txt]\n",
        first_code_block(page, "yaml")
    );
    std::fs::write(work_dir.path().join("etcdr.yaml"), localize(config)).unwrap();
    for file in ["eu.env", "us.env"] {
        std::fs::write(work_dir.path().join(file), "").unwrap();
    }

    let endpoint = cluster.endpoint();
    let save_snapshot = format!(
        "etcdr keygen --dir keys; etcdr init --recipient keys/recipient.txt
         etcdr snapshot save --endpoints {endpoint}\n"
    );
    let set_up = shell_blocks(page, &["Set up replication"]);
    let recover = shell_blocks(page, &["Recover from a lost primary repository"]);
    let repair = shell_blocks(page, &["Repair a corrupt snapshot"]);
    let script = format!(
        "{save_snapshot}{set_up}
         mv eu lost
         id=$(basename lost/default/manifests/*.json .json)
         \"$UNDER_TEST\" restore \"$id\" --data-dir x --name x \
             --initial-cluster x=http://h:1 && exit 9
         {recover}
         for image in eu/default/images/*; do echo x > \"$image\"; done
         {repair}"
    );

    let transcript = run_script(work_dir.path(), &localize(script), endpoint);
    assert_contains_all(
        &transcript,
        &["1 copied", "Repository second has", "is valid at level object"],
    );
    assert!(work_dir.path().join("restored/a/member/snap/db").exists(), "{transcript}");
}

/// Returns a shell prelude that simulates a dedicated host.
///
/// `/etc` and `/var/lib` are bind mounts of directories in the fixture. etcd's old data is in
/// `/var/lib/etcd`, which is a mount point if `is_mount_point` is set. The commands that stop and
/// start etcd are stubs, and a start records whether the database existed.
fn fake_host_script(is_mount_point: bool) -> String {
    let mount = if is_mount_point { "mount -t tmpfs none /var/lib/etcd || exit 99" } else { "" };
    format!(
        "mkdir -p etc lib && cp /etc/passwd /etc/group /etc/hosts /etc/nsswitch.conf etc/
        mkdir -p lib/etcd etc/kubernetes/manifests etc/kubernetes/pki/etcd
        [ ! -e pki ] || cp pki/* etc/kubernetes/pki/etcd/
        echo x >etc/kubernetes/manifests/etcd.yaml
        echo x >etc/kubernetes/manifests/kube-apiserver.yaml
        mount --bind etc /etc && mount --bind lib /var/lib || exit 99
        {mount}
        [ ! -e old ] || cp -a old/. /var/lib/etcd/
        BINARY=$1 PLACE=$PWD DATA_DIR=/var/lib/etcd
        etcdr() {{ \"$BINARY\" \"$@\"; }}
        crictl() {{ true; }}
        systemctl() {{
            [ \"$1\" != start ] || ls /var/lib/etcd/member/snap/db >>\"$PLACE/started\"
        }}
        touch -d yesterday /var/lib/etcd.etcdr-receipt.txt
        cd /tmp"
    )
}

/// A correct and two mistyped restore commands, each with whether etcd must be started afterwards.
/// When a block is pasted, the lines after a failed command still run.
const RESTORE_VARIANTS: [(&str, bool); 3] = [
    ("etcdr restore now", true),
    ("etcdr restore nwo", false),
    ("etcdr restore now --no-such-flag", false),
];

/// Replaces the repository, cluster name and decryption key in documented commands with the
/// fixture's.
fn adapt_to_fixture(text: &str, backup: &BackupFixture) -> String {
    text.replace("s3://backups/etcd", &backup.repository)
        .replace("ETCDR_CLUSTER=prod", "ETCDR_CLUSTER=default")
        .replace("identity.txt", &backup.path("keys/identity.txt"))
}

const RESTORE_GUIDE: &str = "docs/how-to/restore-a-cluster.md";

/// The guide takes a snapshot of a surviving member before it stops anything.
#[test]
fn kubernetes_guide_saves_the_surviving_data_first() {
    let certs = Certs::new();
    let backup = BackupFixture::new();
    let live = backup.path("live");
    let extra = ClusterSettings::mutual_tls(&certs);
    let cluster = Cluster::with_settings(versions::newest(), 1, Path::new(&live), extra);
    cluster.ctl(&["put", "/a", "1"]);

    std::fs::create_dir(backup.path("pki")).unwrap();
    for (file, name) in [
        (&certs.ca, "ca.crt"),
        (&certs.client.cert, "healthcheck-client.crt"),
        (&certs.client.key, "healthcheck-client.key"),
    ] {
        std::fs::copy(file, Path::new(&backup.path("pki")).join(name)).unwrap();
    }

    let save = shell_blocks(RESTORE_GUIDE, &["Save and verify"]);
    let save = save.replace("https://127.0.0.1:2379", cluster.endpoint());
    let script = format!("{}\n{}", fake_host_script(false), adapt_to_fixture(&save, &backup));
    let Some(output) = run_in_namespace(&backup, &script) else { return };
    output.assert_ok().assert_stderr("saved revision 2");
}

/// The headings of the procedure for static pods, which starts etcd by moving its manifest.
const KUBERNETES_RECIPE: &[&str] =
    &["Stop the API servers and etcd", "Restore each node", "Start etcd, then the API servers"];

/// The procedures of the restore guide, each as the headings whose code blocks are run.
const RESTORE_RECIPES: [&[&str]; 3] = [
    &["3. Stop the old cluster", "4. Restore the data", "5. Start etcd"],
    &["3. Stop the old cluster", "Restore from a single host"],
    KUBERNETES_RECIPE,
];

/// Runs the code blocks of each procedure in order, and continues even if a command fails.
#[test]
#[ignore = "extended: slow"]
fn restore_guides_start_etcd_only_after_a_successful_restore() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    backup.run(&["snapshot", "restore", &file, "--data-dir", "old"]).assert_ok();

    for (headings, is_mount_point) in
        RESTORE_RECIPES.into_iter().flat_map(|recipe| [(recipe, false), (recipe, true)])
    {
        for (restore_command, should_start) in RESTORE_VARIANTS {
            let recipe =
                shell_blocks(RESTORE_GUIDE, headings).replace("etcdr restore now", restore_command);
            let script = format!(
                "{}\nexport ETCDR_CLUSTER=default\n{}\ncd \"$PLACE\"
                [ -e /etc/kubernetes/manifests/etcd.yaml ] || echo no manifest
                \"$BINARY\" snapshot status -w json /var/lib/etcd/member/snap/db",
                fake_host_script(is_mount_point),
                adapt_to_fixture(&recipe, &backup)
            );

            for leftover in ["lib", "etc", "started"] {
                let leftover = backup.path(leftover);
                let _ = remove_tree(leftover);
            }

            let Some(output) = run_in_namespace(&backup, &script) else { return };
            let case =
                format!("{headings:?}, mounted: {is_mount_point}, {restore_command}\n{output:?}");
            let transcript = output.stdout_text();
            let has_started = if headings == KUBERNETES_RECIPE {
                !transcript.contains("no manifest")
            } else {
                std::fs::read_to_string(backup.path("started"))
                    .is_ok_and(|text| text.contains("member/snap/db"))
            };
            assert_eq!(has_started, should_start, "{case}");

            let status: Value = serde_json::from_str(transcript.lines().last().unwrap()).unwrap();
            let restored = status["revision"].as_i64().unwrap() > 1_000_000_000;
            assert_eq!(restored, should_start, "the old data, or none: {case}");
        }
    }
}

/// The volumes may hold the last copy of the data, so every check before their deletion counts.
#[test]
fn statefulset_guide_deletes_no_volume_after_a_warning() {
    let page = "docs/how-to/back-up-statefulset.md";
    let section = shell_blocks(page, &["Restore after all volumes are lost"]);
    let (_, block) = section.split_once(".pinned_name)\n").unwrap();
    let (block, _) = block.split_once("  done\n").unwrap();

    let mut backup = BackupFixture::new();
    let deletes_volumes = |backup: &BackupFixture, point: &str, pods: &str| {
        let script = format!(
            "etcdr() {{ \"$0\" \"$@\"; }}
            kubectl() {{ if [ \"$3\" = get ]; then echo {pods}; else echo \"kubectl $*\"; fi; }}
            POINT={point}
            {block} done"
        );
        let template = backup.command(&[]);
        let mut shell = command("sh");
        shell.envs(template.get_envs().filter_map(|(name, value)| Some((name, value?))));
        shell.args(["-c", &script]).arg(etcdr_binary()).current_dir(backup.dir());
        run_to_exit(&mut shell, &[]).stdout_text().contains("delete pvc")
    };

    let mut cluster = one_member_cluster(&mut backup);
    for value in ["1", "2", "3"] {
        cluster.put("/orders", value);
    }
    let before_reset = backup.save();
    assert!(deletes_volumes(&backup, "now", ""));
    assert!(!deletes_volumes(&backup, "now", "pod/etcd-0"));

    cluster.kill_member(0);
    remove_tree(&cluster.members[0].data_dir).unwrap();
    cluster.start_member(0);
    backup.run(&["snapshot", "save", "--warnings-ok"]).assert_ok();
    assert!(!deletes_volumes(&backup, "now", ""));
    assert!(deletes_volumes(&backup, &before_reset, ""));
}

#[test]
fn rollback_guide_keeps_the_writes_after_the_snapshot() {
    let mut backup = BackupFixture::new();
    let mut cluster = one_member_cluster(&mut backup);
    let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
    agents[0].start(&backup);
    cluster.ctl(&["put", "/before", "1"]);
    wait_for_archive(&cluster, &agents);
    let snapshot = backup.save();
    cluster.ctl(&["put", "/later", "kept"]);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();
    cluster.kill();

    let restore = ["restore", &snapshot, "--data-dir", "from-snapshot", "-o", "json"];
    backup.run(&restore).assert_ok().assert_notice("restore.later_changes");

    let member = TestMember::new("m0", backup.dir().join("rolled-back"));
    let members = [member];
    let flags = ["--name", "m0", "--initial-cluster", &initial_cluster(&members)];
    backup
        .run(&[&["restore", "now", "--data-dir", "rolled-back"], &flags[..]].concat())
        .assert_ok();
    let older =
        Cluster::from_members(versions::oldest(), members.into(), ClusterSettings::default());
    assert_eq!(older.ctl(&["get", "/later", "--print-value-only"]).trim(), "kept");
}

#[test]
fn restore_guide_shows_real_output() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    let members = "a=https://10.0.0.1:2380,b=https://10.0.0.2:2380,c=https://10.0.0.3:2380";
    let restore = ["restore", "now", "--data-dir", "./etcd", "--replace", "--name", "a"];
    let output = backup.run(&[&restore[..], &["--initial-cluster", members]].concat()).assert_ok();
    assert_guide_shows("restore-a-cluster.md", "4. Restore the data", &[&output]);
}

#[test]
fn point_in_time_guide_shows_real_output() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let put = |key: &str, value| cluster.ctl(&["put", &format!("/registry/{key}"), value]);
    for key in ["namespaces/shop", "configmaps/shop/prices", "secrets/blog/db"] {
        put(key, r#"{"metadata": {}}"#);
    }
    let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
    agents[0].start(&backup);
    let before = format!("@r{}", wait_for_archive(&cluster, &agents));

    put("namespaces/shop", r#"{"metadata": {"deletionTimestamp": "2026-11-29T02:41:04Z"}}"#);
    for key in ["/registry/configmaps/shop/prices", "/registry/namespaces/shop"] {
        cluster.ctl(&["del", key]);
    }
    put("secrets/blog/new", r#"{"metadata": {}}"#);
    wait_for_archive(&cluster, &agents);

    let mut history = backup.run(&["stream", "history", "namespace/shop"]).assert_ok();
    // An agent on a busy host receives changes late.
    history.stdout = history.stdout_text().replace("or earlier", "").into();
    let preview = backup.run(&["restore", &before, "--dry-run", "--data-dir", "preview"]);
    let guide = "point-in-time-recovery.md";
    assert_guide_shows(guide, "Restore to a point in time", &[&history, &preview]);
}
