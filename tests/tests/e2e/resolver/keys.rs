//! Keys that are read from a pipe, and snapshot data that its listed recipient cannot decrypt.

use std::fs;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::process::run_to_exit;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;

fn import_snapshot(backup: &BackupFixture, flags: &[&str]) -> String {
    let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    let output = backup.run(&[&["snapshot", "import", &file, "--warnings-ok"], flags].concat());
    output.assert_ok().stdout_text().trim().to_owned()
}

#[test]
fn piped_key_works_in_commands_that_use_it_several_times() {
    let mut backup = BackupFixture::new();
    import_snapshot(&backup, &["--signing-key", "keys/signing.key"]);
    import_snapshot(&backup, &["--signing-key", "keys/signing.key"]);
    backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("keys/signing.pub"));

    let dry_run = "restore latest~1 --data-dir restored --dry-run";
    let cases = [
        ("--identity", "identity.txt", dry_run),
        ("--public-key", "signing.pub", dry_run),
        ("--identity", "identity.txt", "snapshot export now exported.db"),
        ("--identity", "identity.txt", "audit --all-clusters --level content --no-report"),
        ("--identity", "identity.txt", "recover --to latest~1 --data-dir none --manifests none"),
    ];
    for (flag, file, command) in cases {
        let mut process =
            backup.command(&[flag, "/dev/stdin", "--output", "json", "--warnings-ok"]);
        process.args(command.split(' '));
        let key = fs::read(backup.path(&format!("keys/{file}"))).unwrap();

        let report = run_to_exit(&mut process, &key).assert_ok().json();
        let compares = command.starts_with("re");
        assert_eq!(report["comparison"].is_object(), compares, "{flag} in {command}: {report}");
    }
}

#[test]
fn data_that_its_listed_recipient_cannot_decrypt_is_corrupt() {
    let backup = BackupFixture::new();
    let other_recipient = BackupFixture::without_repository().recipient();
    backup.run(&["key", "add", &other_recipient]).assert_ok();
    let id = import_snapshot(&backup, &["--recipient", &other_recipient]);
    let commands = [
        "verify latest",
        "restore latest --data-dir restored",
        "inspect latest",
        "snapshot export latest exported.db",
        "snapshot get latest /a",
    ];

    let assert_all_exit_with = |code| {
        for command in commands {
            backup.run(&command.split(' ').collect::<Vec<_>>()).assert_code(code);
        }
    };
    assert_all_exit_with(12);

    let path = backup.object_path(&format!("default/manifests/{id}.json"));
    let manifest = fs::read_to_string(&path).unwrap();
    assert!(manifest.contains(&other_recipient));
    fs::write(&path, manifest.replace(&other_recipient, &backup.recipient())).unwrap();
    assert_all_exit_with(20);
}
