//! Re-executes etcdr in the same process, with glibc allocator settings and [`trimmed_variables`]
//! environment variables.
//!
//! The allocator settings make glibc return freed memory to the operating system. By default, glibc
//! creates up to eight arenas per core, and each arena retains the memory that was freed in it.
//! etcdr passes frames of several megabytes between threads, so a restore would retain twice the
//! memory that it uses. glibc also starts to retain large buffers after the first one is freed, so
//! a restore would keep its frames while it reads back the data that it wrote. Safe code can change
//! these two behaviors only through environment variables, which glibc reads at startup. Other C
//! libraries ignore the variables.
//!
//! The alternative, a different global allocator, was measured on 1.35 GB of data. The table shows
//! the peak memory, and in parentheses the run time relative to tuned glibc. Memory matters more
//! than a few percent of speed, because a sidecar container has a memory limit.
//!
//! | Operation | Tuned glibc | mimalloc | jemalloc |
//! |---|---|---|---|
//! | Restore | 49 MiB | 141 MiB (1.02) | 83 MiB (0.99) |
//! | Semantic check | 75 MiB | 163 MiB (0.96) | 90 MiB (0.94) |
//! | Import | 48 MiB | 75 MiB (0.90) | 58 MiB (0.95) |
//!
//! Release builds link against musl, whose allocator returns freed memory and has no settings. On
//! 1.38 GB of data, it uses 10 MiB less than tuned glibc, but a save takes 1.7 times as long,
//! because each buffer of the HTTP/2 stream is mapped separately. dlmalloc and mimalloc avoid this
//! slowdown at a cost of 20 to 60 MiB.
//!
//! `etcdr node` also re-executes itself when it is reloaded, while its etcd keeps running.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;

use etcdr_host::install::installed_variables;

use crate::environment::{network_variables, trimmed_variables};
use crate::signals;

/// The environment variables that tune glibc's allocator.
///
/// Two arenas halve the peak memory compared with the default, at the same speed. Buffers of 4 MiB
/// or more are returned to the operating system when they are freed. With a threshold of 1 MiB,
/// checking a file spends a fifth of its time reallocating buffers.
const GLIBC_ALLOCATOR_ENV_VARS: [(&str, &str); 2] =
    [("MALLOC_ARENA_MAX", "2"), ("MALLOC_MMAP_THRESHOLD_", "4194304")];

/// Re-executes this binary with the allocator settings and trimmed environment variables.
///
/// The allocator settings are skipped if either variable is already set. This function returns if
/// the environment needs no changes, or if re-executing fails, for example because `/proc` is not
/// mounted. After a failure, the process retains more memory, and untrimmed variables are rejected.
pub(crate) fn reexec_with_tuned_environment() {
    // After re-executing, the environment needs no changes, so this happens at most once.
    let is_allocator_configured =
        GLIBC_ALLOCATOR_ENV_VARS.iter().any(|(name, _)| std::env::var_os(name).is_some());
    let settings = if is_allocator_configured { &[][..] } else { &GLIBC_ALLOCATOR_ENV_VARS };
    let corrections = trimmed_variables();
    if is_allocator_configured && corrections.is_empty() {
        // Catch signals as early as possible, because a supervisor that is told to stop must also
        // stop its etcd.
        return signals::install_handlers();
    }

    let settings = settings.iter().map(|(name, value)| (name.into(), (*value).to_owned()));
    reexec_with(settings.chain(corrections));
}

/// Re-executes this binary with the installed services' proxy variables, so that an installation
/// checks what they use. A variable that is set, even to nothing, takes precedence.
pub(crate) fn reexec_with_installed_variables() {
    let given = network_variables();
    let mut missing = installed_variables();
    missing.retain(|name, _| !given.keys().any(|it| it.eq_ignore_ascii_case(name)));
    if !missing.is_empty() {
        reexec_with(missing.into_iter().map(|(name, value)| (name.into(), value)));
    }
}

fn reexec_with(variables: impl Iterator<Item = (OsString, String)>) {
    let Ok(program) = std::env::current_exe() else { return };
    let mut arguments = std::env::args_os();
    let Some(name) = arguments.next() else { return };
    #[expect(clippy::disallowed_methods, reason = "it takes this process's place and starts none")]
    let mut command = std::process::Command::new(program);
    command.arg0(name).args(arguments).envs(variables);

    // `exec` preserves the process ID, open files and signals, so the parent notices no difference.
    // It returns only on failure, and then nothing has changed.
    let _ = command.exec();
}

/// Returns the name that this binary was invoked with (`argv[0]`). An upgrade may have replaced
/// that file since.
pub(crate) fn invoked_program() -> OsString {
    std::env::args_os().next().unwrap_or_default()
}

/// Replaces this process with the currently installed binary, using the same arguments. Returns
/// only on failure.
#[expect(clippy::disallowed_methods, reason = "it takes this process's place and starts none")]
pub(crate) fn exec_installed_binary() -> io::Error {
    std::process::Command::new(invoked_program()).args(std::env::args_os().skip(1)).exec()
}
