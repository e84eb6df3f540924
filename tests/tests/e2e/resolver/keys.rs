//! Keys that are read from a pipe, and snapshot data that its listed recipient cannot decrypt.

use std::fs;

use etcdr_tests::backup::Backup;
use etcdr_tests::process::finish;
use etcdr_tests::source::Source;
use etcdr_tests::versions;

fn import_snapshot(backup: &Backup, flags: &[&str]) -> String {
    let file = Source::of(versions::newest()).file.display().to_string();
    let output = backup.run(&[&["snapshot", "import", &file, "--warnings-ok"], flags].concat());
    output.ok().stdout_text().trim().to_owned()
}

#[test]
fn piped_key_works_in_commands_that_use_it_several_times() {
    let mut backup = Backup::new();
    import_snapshot(&backup, &["--signing-key", "keys/signing.key"]);
    import_snapshot(&backup, &["--signing-key", "keys/signing.key"]);
    backup.set("ETCDR_PUBLIC_KEY", &backup.path("keys/signing.pub"));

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

        let report = finish(&mut process, &key).ok().json();
        let compares = command.starts_with("re");
        assert_eq!(report["comparison"].is_object(), compares, "{flag} in {command}: {report}");
    }
}

#[test]
fn data_that_its_listed_recipient_cannot_decrypt_is_corrupt() {
    let backup = Backup::new();
    let other_recipient = Backup::without_repository().recipient();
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
            backup.run(&command.split(' ').collect::<Vec<_>>()).ends_with(code);
        }
    };
    assert_all_exit_with(12);

    let path = backup.object(&format!("default/manifests/{id}.json"));
    let manifest = fs::read_to_string(&path).unwrap();
    assert!(manifest.contains(&other_recipient));
    fs::write(&path, manifest.replace(&other_recipient, &backup.recipient())).unwrap();
    assert_all_exit_with(20);
}
