//! Starts child processes through a second instance of this binary.
//!
//! The etcd members of a drill must exit with this process, even if it is killed. The second
//! instance asks the kernel to enforce this, and then replaces itself with etcd.

use std::process::ExitCode;

use etcdr_node::{ChildStarter, MemberStarter, become_child, become_member};

use crate::output;

/// The first argument of an instance that executes a child process. This argument is internal and
/// does not appear in the help.
const EXEC_CHILD_PROCESS_ARG: &str = "become-child";
/// The first argument of an instance that executes an etcd member that outlives this process.
const EXEC_ETCD_MEMBER_ARG: &str = "become-member";

/// Returns the launcher for child processes that exit with this process. `/proc/self/exe` refers to
/// the running binary even after an upgrade has replaced its file.
pub(crate) fn child_process_launcher() -> ChildStarter {
    ChildStarter::new("/proc/self/exe", EXEC_CHILD_PROCESS_ARG)
}

/// Returns the launcher for production etcd members, which outlive this process.
pub(crate) fn etcd_member_launcher() -> MemberStarter {
    MemberStarter::new("/proc/self/exe", EXEC_ETCD_MEMBER_ARG)
}

/// Replaces this process with another program if the first argument requests it.
///
/// Returns `None` for an ordinary command line, and a failure code if the program cannot be
/// executed.
pub(crate) fn exec_child_if_requested() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    let first_arg = args.next()?;
    let error = match first_arg.to_str()? {
        EXEC_CHILD_PROCESS_ARG => become_child(args),
        EXEC_ETCD_MEMBER_ARG => become_member(args),
        _ => return None,
    };

    output::print_stderr(format!("cannot start the child process: {error}"));
    Some(ExitCode::FAILURE)
}
