//! Kubernetes data is of use only with the keys in the host files, whichever host saved them.

use std::fs;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::versions::newest;
use serde_json::json;

use crate::encodings::ENCRYPTED_INVENTED;
use crate::one_member_cluster;

const RIGHT: &str = "MDEyMzQ1Njc4OWFiY2RlZg==";
const ROTATED: &str = "ZmVkY2JhOTg3NjU0MzIxMA==";

/// An empty Secret, encrypted by `openssl enc -aes-128-cbc` with the key `0123456789abcdef`.
const ENCRYPTED_SECRET: &[u8] = b"k8s:enc:aescbc:v1:old:xxxxxxxxxxxxxxxx\
    \x2e\x46\xa6\xc3\x38\x80\x90\x0b\xfd\xa2\xe9\xe8\x5e\xc3\x58\x88\
    \xee\x7f\x55\xa0\x2f\xe9\x15\x5c\xb2\x51\x19\xfe\x2b\x20\x8b\x1e\
    \x79\xed\x20\x86\x56\x85\x1b\xb6\x97\x1f\xd1\x21\xeb\x90\x8f\x2d\
    \x6b\xe1\x31\x2a\x85\xd9\xc2\x83\xfc\xf9\x52\xe2\xb8\x09\x3d\x8d";

/// An empty Secret, encrypted with the key `fedcba9876543210` of the same name.
const ROTATED_SECRET: &[u8] = b"k8s:enc:aescbc:v1:old:xxxxxxxxxxxxxxxx\
    \x61\x9b\x5a\x8f\x87\x8f\x2d\x4f\x18\xc7\x30\x09\x75\x63\x54\x72\
    \xd0\x49\xe5\x2e\xc8\x7b\x27\xfd\xe7\x66\x7f\x6f\xbe\x22\x2f\x22\
    \x2f\xa9\xd6\xf0\xf1\xb4\xeb\xb5\x3a\x34\x83\x23\x5a\xf3\xad\xe0";

/// Saves a snapshot with an `EncryptionConfiguration` that has this key, or without host files.
fn save_with_key(backup: &BackupFixture, secret: Option<&str>) -> String {
    let path = backup.path("encryption.json");
    let provider = json!({"aescbc": {"keys": [{"name": "old", "secret": secret}]}});
    let config = json!({"resources": [{"resources": ["secrets"], "providers": [provider]}]});
    fs::write(&path, config.to_string()).unwrap();
    let files = Vec::from_iter(secret.map(|_| path));
    fs::write(backup.path("config.json"), json!({"files": files}).to_string()).unwrap();
    backup.save()
}

#[test]
#[ignore = "extended: slow"]
fn key_of_the_secrets_is_found_in_any_snapshot_or_reported_as_missing() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    backup.set_env("ETCD_BIN_DIR", newest().dir.to_str().unwrap());
    backup.set_env("ETCDR_CONFIG", &backup.path("config.json"));
    cluster.put("/registry/secrets/default/a", ENCRYPTED_SECRET);

    let drill = |id: &str, code| {
        let report = backup.run(&["drill", id, "--members", "1", "-o", "json"]).assert_code(code);
        let outcomes = super::check_outcomes(&report.json());
        outcomes.into_iter().find(|(name, _)| name == "cluster.files").unwrap().1
    };
    let decode = |id: &str| backup.run(&["snapshot", "get", id, "secret/a", "--decode"]).code;

    let first = save_with_key(&backup, None);
    assert_eq!(drill(&first, 0), "unchecked");

    save_with_key(&backup, Some(ROTATED));
    assert_eq!((drill(&first, 3), decode(&first)), ("warning".to_owned(), 12));
    let declaration = json!({"drills": {"keys_kept_elsewhere": true}});
    fs::write(backup.path("config.json"), declaration.to_string()).unwrap();
    assert_eq!(drill(&first, 0), "unchecked");

    save_with_key(&backup, Some(RIGHT));
    save_with_key(&backup, Some(ROTATED));
    assert_eq!((drill(&first, 0), decode(&first)), ("passed".to_owned(), 0));

    // A value in an unknown encoding neither proves nor disproves an aescbc key.
    cluster.put("/registry/secrets/default/a", ENCRYPTED_INVENTED);
    let invented = save_with_key(&backup, Some(RIGHT));
    assert_eq!((drill(&invented, 0), decode(&invented)), ("unchecked".to_owned(), 2));
}

#[test]
#[ignore = "extended: slow"]
fn every_value_is_tried_although_two_keys_have_one_name() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    backup.set_env("ETCD_BIN_DIR", newest().dir.to_str().unwrap());
    backup.set_env("ETCDR_CONFIG", &backup.path("config.json"));
    cluster.put("/registry/secrets/default/a", ENCRYPTED_SECRET);
    cluster.put("/registry/secrets/default/b", ROTATED_SECRET);

    // Each step saves one more key, and the search finds the newest one first.
    for (secret, outcome, code) in
        [(ROTATED, "warning", 3), (RIGHT, "passed", 0), (ROTATED, "passed", 0)]
    {
        let id = save_with_key(&backup, Some(secret));
        let report = backup.run(&["drill", &id, "--members", "1", "-o", "json"]).assert_code(code);
        let outcomes = super::check_outcomes(&report.json());
        let files = outcomes.into_iter().find(|(name, _)| name == "cluster.files");
        assert_eq!(files.unwrap().1, outcome);
    }
}
