//! Valid files of which a part has no effect.

use std::fs;

use etcdr_tests::backup::BackupFixture;

#[test]
fn ignored_key_and_empty_values_get_notes_whose_advice_works() {
    let backup = BackupFixture::new();
    backup.run(&["keygen", "--dir", &backup.path("old")]).assert_ok();
    let [old_file, new_file, joined, credentials, config] =
        ["old/signing.pub", "keys/signing.pub", "joined.pub", "store.env", "notes.yaml"]
            .map(|name| backup.path(name));
    let [old, new] = [&old_file, &new_file].map(|file| fs::read_to_string(file).unwrap());
    let old_key = old.lines().last().unwrap();
    let advised = format!("earlier {old_key} until");

    for (has_notes, first_key, variables, until) in [
        (true, old_key, "# later\n", ""),
        (false, &format!("{advised} 2026-11-22"), "AWS_REGION=a", "2026-11-22T00:00:00Z"),
    ] {
        fs::write(&joined, old.replace(old_key, first_key) + &new).unwrap();
        fs::write(&credentials, variables).unwrap();
        let text = format!(
            "retention: {{max_total_size: 1.5GB}}\n\
             repository:\n  url: {}\n  public_key: {joined}\n  \
             credentials_file: {credentials}\n  trust:\n  - public_key: {new_file}\n    \
             until: {until}\n",
            backup.repository
        );
        fs::write(&config, text).unwrap();

        for command in [&["config", "check", "--offline"][..], &["snapshot", "list"]] {
            let output = backup.run(&[command, &["--config", &config]].concat()).assert_ok();
            let stderr = output.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
            for part in [&advised, "store.env", "trust[0].until"] {
                assert_eq!(stderr.contains(part), has_notes, "{part}: {stderr}");
            }
        }
    }
}
