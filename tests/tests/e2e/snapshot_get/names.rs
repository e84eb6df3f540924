//! kubectl-style object names, suggestions for typos, completion, and reads from corrupt snapshots.

use etcdr_tests::backup::{BackupFixture, etcdr_binary};
use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::trees::remove_tree;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::json;

use crate::one_member_cluster;

#[test]
fn kubectl_style_names_are_resolved_and_completed() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let definition = "/registry/apiextensions.k8s.io/customresourcedefinitions/mice.example.com";
    let names = json!({"plural": "mice", "kind": "Mouse", "shortNames": ["ms"]});
    let spec = json!({"spec": {"group": "example.com", "names": names}}).to_string();
    cluster.put(definition, &spec);
    cluster.put(&format!("{definition}$(id)"), "{}");

    let cases = [
        ("/registry/services/specs/shop/web", "svc/web -n shop"),
        ("/registry/ingress/default/web", "ingresses.networking.k8s.io/web"),
        ("/registry/example.com/mice/shop/a", "mouse/a -n shop"),
        ("/registry/example.com/mice/blog/b", "ms/b -n blog"),
        ("/registry/secrets/default/db", "secret/db -n default"),
        // Other programs' keys need no leading slash, and take precedence over an object name.
        ("secret/db", "secret/db"),
        ("plain", "plain"),
    ];
    let value_of = |key| json!({"key": key}).to_string();
    cases.iter().for_each(|(key, _)| cluster.put(key, value_of(*key)));
    let id = backup.save();

    let run = |line: &str| backup.run(&line.split(' ').collect::<Vec<_>>());
    let get = |args: &str| run(&format!("snapshot get latest {args}"));
    for (key, args) in cases {
        assert_eq!(get(args).assert_ok().stdout_text(), value_of(key), "{args}");
    }
    for (args, count) in [("-n shop", 2), ("mice.example.com -A", 2), ("ms,svc -n blog", 1)] {
        assert_eq!(
            get(args).assert_ok().stdout_text().matches("/registry/").count(),
            count,
            "{args}"
        );
    }

    get("svc/wbe -n shop")
        .assert_code(1)
        .assert_stderr(&wording_with("get.nearest-is", &[&"services/web -n shop"]));
    get("/registry/services/shop/web")
        .assert_code(1)
        .assert_stderr(&wording_with("get.nearest-is", &[&"/registry/services/specs/"]));

    // Undeleting a custom resource also restores its CustomResourceDefinition.
    cluster.ctl(&["del", "/registry/", "--prefix"]);
    assert_eq!(run("undelete latest ms -A --yes --watch=0s -o json").assert_ok().json()["back"], 3);
    assert_eq!(cluster.ctl(&["get", definition, "--print-value-only"]).trim(), spec);
    assert_bash_completions(&backup, &id);
}

#[test]
fn kind_and_name_select_one_object_and_a_name_that_is_a_kind_is_refused() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = super::start_archiving(&mut backup, |_| ());
    let definition = "/registry/apiextensions.k8s.io/customresourcedefinitions/mice.example.com";
    let spec = json!({"spec": {"group": "example.com", "names": {"plural": "mice"}}});
    cluster.put(definition, spec.to_string());
    backup.save();
    let keys = ["db", "mice", "tls"].map(|name| format!("/registry/secrets/default/{name}"));
    let [old, new] = ["old", "new"].map(|data| json!({"data": data}).to_string());
    keys.iter().for_each(|key| cluster.put(key, &old));
    cluster.put("/registry/example.com/mice/default/a", "{}");
    super::wait_for_archive(&cluster, &agents);
    agents[0].kill();
    keys.iter().for_each(|key| cluster.put(key, &new));

    let run = |line: &str| backup.run(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(run("snapshot get now secret db").assert_ok().stdout_text(), old);
    let history = run("stream history secret db -o json").assert_ok().json();
    assert_eq!(history["changes"].as_array().unwrap().len(), 1, "{history}");
    run("undelete secret db --replace --yes --watch=0s").assert_ok();
    let values = cluster.ctl(&["get", "/registry/secrets/", "--prefix", "--print-value-only"]);
    assert_eq!(values.trim(), format!("{old}\n{new}\n{new}"));

    let commands = [
        ("snapshot get now", "keys"),
        ("stream history", "changes"),
        ("undelete --replace --warnings-ok", "objects"),
        ("undelete now --warnings-ok", "objects"),
    ];
    for (command, list) in commands {
        let refused = run(&format!("{command} secret -n default mice -o json")).assert_code(2);
        let mut counts = Vec::new();
        for suggested in refused.suggested_commands() {
            let report = run(&suggested.join(" ")).assert_ok().json();
            counts.push(report[list].as_array().unwrap().len());
        }
        assert_eq!(counts, [1, 4], "{command}");
    }
}

/// Checks the bash completions for a repository that contains the snapshot `id`.
fn assert_bash_completions(backup: &BackupFixture, id: &str) {
    std::fs::write(backup.path("script"), backup.run(&["completions", "bash"]).assert_ok().stdout)
        .unwrap();
    // Completion reads only the cache, so it works without the repository.
    remove_tree(backup.path("repository")).unwrap();

    let cases = [
        ("restore ", format!("{id} latest now")),
        ("--cluster other open ", "latest now".to_owned()),
        ("--config nosuch verify -o json l", "latest".to_owned()),
        ("undelete now -n shop cm mi", "mice.example.com".to_owned()),
        ("stream history depl", "deployments".to_owned()),
        ("snapshot list --cluster d", "default".to_owned()),
        ("snapshot list --repository=file:/", backup.repository.replace("file:", "")),
        ("undel", "undelete".to_owned()),
        ("restore zz", String::new()),
    ];

    // Calls the completion function as bash does: a colon also starts a new word.
    let script = r#". ./script; COMP_LINE="etcdr $1"; COMP_POINT=${#COMP_LINE}; word=${1##*[ :]}
        COMP_WORDS=(${COMP_LINE% *} "$word"); COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
        COMP_WORDS[0]=$0; [[ $(complete -p etcdr) =~ -F\ ([a-z_]*) ]]
        ${BASH_REMATCH[1]} "$0" "$word" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[@]}""#;
    for (line, expected) in cases {
        let mut bash = command("bash");
        bash.args(["-c", script]).arg(etcdr_binary()).arg(line).current_dir(backup.dir());
        bash.env("HOME", backup.dir()).env("ETCDR_REPOSITORY", &backup.repository);
        let output = run_to_exit(&mut bash, &[]).assert_ok();
        assert_eq!((output.stdout_text().trim(), &*output.stderr), (&*expected, ""), "{line}");
    }
}

#[test]
#[ignore = "extended: slow"]
fn corrupt_snapshot_is_reported_and_readable_keys_are_returned() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = super::start_archiving(&mut backup, |_| ());
    // Incompressible data that fills seven zstd frames.
    etcdr_tests::workload::write_bulk(&cluster, 1, 28);
    cluster.ctl(&["put", "/z", "last"]);
    // Defragmenting puts the leaf pages in order, followed by the root pages.
    cluster.ctl(&["defrag", "--command-timeout=2m"]);
    let id = backup.save();
    cluster.ctl(&["put", "/later", "archived"]);
    super::wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let list = || backup.run(&["snapshot", "get", "latest", "/", "--prefix"]);
    let total_lines = list().assert_ok().stdout_text().lines().count();

    let images = backup.object_keys().into_iter().filter(|key| key.contains("/images/"));
    let (own_images, other_images): (Vec<_>, Vec<_>) = images.partition(|key| key.contains(&id));
    other_images.iter().for_each(|key| std::fs::write(backup.object_path(key), "gone").unwrap());
    let mut bytes = std::fs::read(backup.object_path(&own_images[0])).unwrap();
    bytes[14 << 20] ^= 1;
    std::fs::write(backup.object_path(&own_images[0]), bytes).unwrap();

    let output = list().assert_code(20).assert_stderr(wording("get.unreadable-revisions"));
    assert!((5..total_lines).contains(&output.stdout_text().lines().count()), "{output:?}");

    cluster.ctl(&["del", "/later", "/zz"]);
    backup
        .run(&["undelete", "now", "/z", "/later", "--yes"])
        .assert_code(20)
        .assert_stderr(wording("get.unreadable-revisions"));
    assert_eq!(
        cluster.ctl(&["get", "/later", "/zz", "--print-value-only"]).trim(),
        "archived\nlast"
    );
}

#[test]
fn missing_key_among_several_is_named_on_stderr() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    cluster.ctl(&["put", "/present", "x"]);
    cluster.ctl(&["put", "/registry/secrets/default/db", "x"]);
    backup.save();

    for [present, absent] in [["/present", "/absent"], ["secret/db", "secret/other"]] {
        let output = backup.run(&["snapshot", "get", "latest", present, absent]).assert_ok();
        assert!(output.stderr.contains(absent) && !output.stderr.contains(present), "{output:?}");
    }
}
