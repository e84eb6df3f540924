//! Local repositories that belong to another user, or are on a share with limited features.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::process::{command, run, run_to_exit};
use etcdr_tests::skip;
use etcdr_tests::wording::wording;

use crate::one_member_cluster;

#[test]
fn root_leaves_the_service_user_as_the_owner_of_everything() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    let [repository, state] = ["repository", "service-state"].map(|name| backup.path(name));
    std::fs::create_dir(&state).unwrap();
    backup.set_env("XDG_STATE_HOME", &state);
    let is_root = backup.dir().metadata().unwrap().uid() == 0;
    if !is_root || run(Path::new("chown"), &["-R", "65534:65533", &repository, &state]).code != 0 {
        return skip::record("needs root, to act on another user's repository");
    }

    let commands: [&[&str]; 6] = [
        &["snapshot", "save"],
        &["snapshot", "hold", "latest", "--reason", "test"],
        &["snapshot", "save"],
        &["snapshot", "save"],
        &["prune", "--keep-last", "1"],
        &["audit"],
    ];
    for args in commands {
        backup.run(args).assert_ok();
        let find = [&repository, &state, "!", "-uid", "65534", "-o", "!", "-gid", "65533"];
        assert_eq!(run(Path::new("find"), &find).assert_ok().stdout_text(), "", "{args:?}");
    }
    assert!(!etcdr_tests::backup::files_under(Path::new(&state)).is_empty());
}

/// A preloaded library in which `chmod` and `linkat` fail in the repository, as on an SMB share.
const SHARE_LIBRARY: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <string.h>
#define FAIL(path, error) if (error && strstr(path, "/repository")) return errno = error, -1
int chmod(const char *path, unsigned mode) {
    FAIL(path, CHMOD_ERROR);
    return ((__typeof__(chmod) *)dlsym(RTLD_NEXT, "chmod"))(path, mode);
}
int linkat(int from_dir, const char *from, int to_dir, const char *to, int flags) {
    FAIL(to, LINK_ERROR);
    return ((__typeof__(linkat) *)dlsym(RTLD_NEXT, "linkat"))(from_dir, from, to_dir, to, flags);
}"#;

#[test]
fn share_without_modes_or_hard_links_holds_restorable_snapshots() {
    for (chmod_error, link_error, has_note) in
        [("EPERM", "0", false), ("EOPNOTSUPP", "EOPNOTSUPP", true)]
    {
        let mut backup = BackupFixture::without_repository();
        let _cluster = one_member_cluster(&mut backup);
        let library = backup.path("share.so");
        let mut compiler = command("cc");
        compiler.args(["-shared", "-fPIC", "-x", "c", "-", "-o", &library]);
        compiler
            .args([format!("-DCHMOD_ERROR={chmod_error}"), format!("-DLINK_ERROR={link_error}")]);
        run_to_exit(&mut compiler, SHARE_LIBRARY.as_bytes()).assert_ok();
        backup.set_env("LD_PRELOAD", &library);

        let init = backup.run(&["init", "--recipient", &backup.recipient()]).assert_ok();
        assert_eq!(init.stderr.contains(wording("repository.unconditional")), has_note);
        backup.run(&["snapshot", "save", "--warnings-ok"]).assert_ok();
        backup.run(&["restore", "latest", "--data-dir", &backup.path("restored")]).assert_ok();
    }
}
