//! `undelete --to -` piped into `undelete --from -`, as it would be through `kubectl exec -i`.

use std::fs::{self, File};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::process::run_to_exit;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::Value;

use super::{APPLY_FLAGS, SHOP_KEYS, cluster_with_deleted_shop, get_value, object_json, put};

#[test]
fn piped_input_is_verified_before_writing_and_receipt_is_printed() {
    let mut laptop = BackupFixture::new();
    let cluster = cluster_with_deleted_shop(&mut laptop);
    put(&cluster, SHOP_KEYS[1], &object_json("edited", false));
    laptop.unset_env("ETCDCTL_ENDPOINTS");
    let mut pod = BackupFixture::without_repository();
    pod.unset_env("ETCDR_IDENTITY");
    pod.use_cluster(&cluster);

    let send = ["undelete", "latest", "-n", "shop", "--to", "-"];
    let data = laptop.run(&send).assert_ok().stdout;
    let receive = |flags: &[&str], input: &[u8]| {
        run_to_exit(
            &mut pod.command(&[&["undelete", "--from", "-", "--replace"], flags].concat()),
            input,
        )
    };

    let before = cluster.revision();
    let mut corrupt = data.clone();
    corrupt[data.len() - 50] ^= 1;
    for input in [&data[..data.len() / 2], &data[..data.len() - 40], &corrupt] {
        receive(&APPLY_FLAGS, input).assert_code(20);
    }
    receive(&APPLY_FLAGS, b"").assert_code(1).assert_stderr(wording("undelete.needs-stdin"));

    let preview = receive(&[], &data).assert_ok().stdout_text();
    let last_line = preview.lines().last().unwrap();
    assert!(last_line.starts_with(&wording_with("undelete.preview-result", &[&5])), "{preview}");

    // Unencrypted data is neither written to a file nor read from one.
    let file = laptop.path("plain");
    let written = laptop.command(&send).stdout(File::create(&file).unwrap()).output().unwrap();
    assert_eq!((written.status.code(), fs::read(&file).unwrap().len()), (Some(2), 0));
    fs::write(&file, &data).unwrap();
    let mut from_file = pod.command(&["undelete", "--from", "-", "--yes"]);
    let read = from_file.stdin(File::open(&file).unwrap()).output().unwrap();
    assert_eq!(read.status.code(), Some(2));
    assert_eq!(cluster.revision(), before);

    let applied = receive(&[APPLY_FLAGS[0], APPLY_FLAGS[1], "--receipt", "-"], &data)
        .assert_ok()
        .assert_stderr(&wording_with("undelete.result", &[&5, &5]));
    assert_eq!(get_value(&cluster, SHOP_KEYS[1]), object_json(SHOP_KEYS[1], false));
    let text = applied.stdout_text();
    let receipts = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    assert_eq!(
        receipts.map(|receipt| receipt["in_progress"].clone()).collect::<Vec<_>>(),
        [true, false]
    );

    let truncated = &applied.stdout[..applied.stdout.len() - 10];
    run_to_exit(&mut pod.command(&["undelete", "--undo", "-", "--yes"]), truncated).assert_ok();
    assert_eq!(get_value(&cluster, SHOP_KEYS[1]), object_json("edited", false));
}
