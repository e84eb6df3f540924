//! User namespaces, which let a test mount file systems and isolate processes without root.

use std::env;
use std::path::Path;
use std::sync::OnceLock;

use crate::backup::etcdr;
use crate::process::{command, finish, run};
use crate::skip;

/// Set in the copy of a test that [`isolated`] starts.
const ISOLATED: &str = "ETCDR_TEST_ISOLATED";

/// Returns whether this user can create namespaces, and records a skip if not.
///
/// # Panics
/// Under `CI=true` when they are unavailable, unless `ETCDR_TEST_NO_NAMESPACES=1` is set.
#[must_use]
pub fn available() -> bool {
    static AVAILABLE: OnceLock<bool> = OnceLock::new();
    const REASON: &str = "needs user namespaces (unshare -Urm)";

    if env::var("ETCDR_TEST_NO_NAMESPACES").as_deref() == Ok("1") {
        skip::record(REASON);
        return false;
    }

    let probe = "unshare -Urmnpf --mount-proc mount -t tmpfs none /tmp";
    let available = *AVAILABLE.get_or_init(|| run(Path::new("/bin/sh"), &["-c", probe]).code == 0);
    if !available {
        skip::record_unless_ci(REASON);
    }
    available
}

/// Runs the body of the current test in its own user, PID, mount and network namespaces. There it
/// can neither signal nor connect to other processes on the host, and has an `/etc` of its own.
///
/// It does so by running the test binary again, for this test only.
///
/// # Panics
/// When the body does.
pub fn isolated(body: impl FnOnce()) {
    if env::var_os(ISOLATED).is_some() {
        return body();
    }
    if !available() || !skip::has_tools(&["ip"]) {
        return;
    }

    let thread = std::thread::current();
    let test = thread.name().expect("libtest names the thread after the test");
    let etc = tempfile::tempdir().expect("a temporary directory");
    // The shell stays as PID 1 to reap orphans. When it exits, the kernel kills all that is left.
    let script = r#"cp /etc/passwd /etc/group /etc/hosts "$2"
        mount --bind "$2" /etc
        ip link set lo up
        "$0" --exact "$1" --include-ignored --nocapture
        exit"#;

    let mut unshare = command("unshare");
    unshare.args(["-Urmnpf", "--mount-proc", "--kill-child", "/bin/sh", "-ec", script]);
    unshare.arg(env::current_exe().expect("the path of this test")).arg(test).arg(etc.path());
    unshare.envs(env::vars_os()).env("ETCDR_BIN", etcdr()).env(ISOLATED, "1");

    let output = finish(&mut unshare, &[]).ok();
    assert!(output.stdout_text().contains(" 1 passed;"), "the test did not run: {output:?}");
}
