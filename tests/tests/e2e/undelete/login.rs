//! `undelete` logs in to an etcd that has authentication enabled, and reveals no password.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::workload::enable_auth;

use super::{APPLY_FLAGS, get_value};
use crate::one_member_cluster;

#[test]
fn only_the_root_user_restores_a_key() {
    let mut backup = BackupFixture::new();
    let mut cluster = one_member_cluster(&mut backup);
    cluster.put("/app/key", "value");
    enable_auth(&mut cluster);
    backup.use_cluster(&cluster);
    backup.save();
    backup.unset_env("ETCDCTL_USER");

    let cases = [
        (None, false),
        (Some("root:wrong-password"), false),
        (Some("anna:anna-password"), false),
        (Some("root:root-password"), true),
    ];
    for (number, (login, is_restored)) in cases.into_iter().enumerate() {
        cluster.ctl(&["del", "/app/key"]);
        let receipt = backup.path(&format!("receipt-{number}"));
        let mut args = vec!["undelete", "latest", "/app/key", "--receipt", &receipt];
        args.extend(APPLY_FLAGS);
        if let Some(login) = login {
            args.extend(["--user", login]);
        }

        let output = backup.run(&args).assert_code(i32::from(!is_restored));
        let expected = if is_restored { "value" } else { "" };
        assert_eq!(get_value(&cluster, "/app/key"), expected, "{login:?}");

        let receipt = std::fs::read_to_string(&receipt).unwrap_or_default();
        assert!(!is_restored || receipt.contains("/app/key"), "{receipt}");
        let printed = format!("{}{}{receipt}", output.stdout_text(), output.stderr);
        for password in ["wrong", "anna", "root"] {
            assert!(!printed.contains(&format!("{password}-password")), "{printed}");
        }
    }
}
