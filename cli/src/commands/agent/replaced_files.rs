//! Stops a sandboxed agent when a mounted file is replaced, so that systemd mounts the new one.
//!
//! A bind mount keeps showing the old file. The kernel then reports another source for the mount,
//! and drops a mount that hid a file.

use std::time::Duration;

use etcdr_operations::support::stop::StopFlag;

use crate::environment::non_empty_variable;

/// The variable with which the drop-in of an earlier version enables this. `agent install --update`
/// replaces it with `watch-etcdr-agent.service`, which also notices mounts.
const VARIABLE: &str = "ETCDR_EXIT_ON_REPLACED_FILES";
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The mounts that change in ordinary operation, or that matter only at startup.
const IGNORED_PREFIXES: [&str; 6] =
    ["/dev", "/proc", "/sys", "/etc/ld.so.cache", "/run/credentials", "/run/systemd/notify"];

pub(super) async fn stop_when_replaced(stop: StopFlag) {
    if non_empty_variable(VARIABLE).is_none() {
        return;
    }
    let read = || tokio::fs::read_to_string("/proc/self/mountinfo");
    let Ok(initial) = read().await else { return };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Some(path) = read().await.ok().and_then(|now| find_replaced(&initial, &now)) {
            tracing::info!(path, "restarting, because a file in the sandbox was replaced");
            return stop.raise();
        }
    }
}

/// Returns a mount point whose source has changed between two versions of `mountinfo`.
fn find_replaced<'a>(before: &'a str, after: &str) -> Option<&'a str> {
    let mut watched = mounts(before)
        .filter(|(_, point)| !IGNORED_PREFIXES.iter().any(|it| point.starts_with(it)));
    watched.find(|mount| mounts(after).all(|it| it != *mount)).map(|(_, point)| point)
}

/// Returns the source and the mount point of each line. See `proc_pid_mountinfo(5)`.
fn mounts(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(3);
        fields.next().zip(fields.next())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_replaced_file_restarts_the_agent() {
        let before = "1 0 8:1 /etc/hosts /etc/hosts ro\n2 0 0:9 /reg /ssl/ca.key ro\n\
                      3 0 8:1 /etc/ld.so.cache /etc/ld.so.cache ro\n4 0 0:5 / /sys/a rw\n";
        let cases = [
            ("hosts /", "hosts//deleted /", Some("/etc/hosts")),
            ("hosts /", "hosts~ /", Some("/etc/hosts")),
            ("2 0 0:9 /reg /ssl/ca.key ro\n", "", Some("/ssl/ca.key")),
            ("cache /", "cache//deleted /", None),
            ("/sys/a", "/usr/a", None),
            (" ro", " rw", None),
        ];
        for (from, to, expected) in cases {
            assert_eq!(find_replaced(before, &before.replace(from, to)), expected, "{to}");
        }
    }
}
