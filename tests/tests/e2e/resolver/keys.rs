//! Keys that come from a pipe, and data that the right key cannot decrypt.

use std::fs;

use etcdr_tests::backup::Backup;
use etcdr_tests::process::finish;
use etcdr_tests::source::Source;
use etcdr_tests::versions;

fn import(place: &Backup, flags: &[&str]) -> String {
    let file = Source::of(versions::newest()).file.display().to_string();
    let output = place.run(&[&["snapshot", "import", &file, "--warnings-ok"], flags].concat());
    output.ok().stdout_text().trim().to_owned()
}

#[test]
fn a_key_on_a_pipe_works_in_commands_that_need_it_several_times() {
    let mut place = Backup::new();
    import(&place, &["--signing-key", "keys/signing.key"]);
    import(&place, &["--signing-key", "keys/signing.key"]);
    place.set("ETCDR_PUBLIC_KEY", &place.path("keys/signing.pub"));

    let dry_run = "restore latest~1 --data-dir restored --dry-run";
    let cases = [
        ("--identity", "identity.txt", dry_run),
        ("--public-key", "signing.pub", dry_run),
        ("--identity", "identity.txt", "snapshot export now exported.db"),
        ("--identity", "identity.txt", "audit --all-clusters --level content --no-report"),
        ("--identity", "identity.txt", "recover --to latest~1 --data-dir none --manifests none"),
    ];
    for (flag, file, command) in cases {
        let mut process = place.command(&[flag, "/dev/stdin", "--output", "json", "--warnings-ok"]);
        process.args(command.split(' '));
        let key = fs::read(place.path(&format!("keys/{file}"))).unwrap();

        let report = finish(&mut process, &key).ok().json();
        let compares = command.starts_with("re");
        assert_eq!(report["comparison"].is_object(), compares, "{flag} in {command}: {report}");
    }
}

#[test]
fn data_that_its_named_recipient_cannot_decrypt_is_corrupt() {
    let place = Backup::new();
    let other = Backup::without_repository().recipient();
    let id = import(&place, &["--recipient", &other]);
    let commands = [
        "verify latest",
        "restore latest --data-dir restored",
        "inspect latest",
        "snapshot export latest exported.db",
        "snapshot get latest /a",
    ];
    let check = |code| {
        for command in commands {
            place.run(&command.split(' ').collect::<Vec<_>>()).ends_with(code);
        }
    };
    check(12);

    let path = place.object(&format!("default/manifests/{id}.json"));
    let manifest = fs::read_to_string(&path).unwrap();
    assert!(manifest.contains(&other));
    fs::write(&path, manifest.replace(&other, &place.recipient())).unwrap();
    check(20);
}
