//! Starts the program once more, in the same process, with an environment that it can use: with
//! settings of glibc's allocator, so that memory that was freed goes back to the system, and with
//! [`corrected`] variables.
//!
//! glibc gives up to eight times as many arenas as there are cores to the threads that ask, and
//! each keeps what was freed in it. Frames of megabytes wander between our threads, so that a
//! restore held twice what it used. It also learns from the first large buffer that is freed to
//! keep such buffers, and a restore that is done with its frames still held them while it read back
//! what it wrote. glibc takes both settings from the environment at start and from nowhere else
//! that safe code can reach, so the program starts itself once more, in the same process. Other C
//! libraries ignore the variables.
//!
//! A global allocator instead was measured on 1.35 GB, side by side with this (peak memory, time
//! against ours): restore 49 MiB here, mimalloc 141 MiB (1.02), jemalloc 83 MiB (0.99); semantic
//! check 75, 163 (0.96) and 90 MiB (0.94); import 48, 75 (0.90) and 58 MiB (0.95). Memory counts
//! for more than those few percent: a sidecar has a limit.
//!
//! A release is linked with musl, whose own allocator gives memory back and has no settings. On
//! 1.38 GB it takes 10 MiB less than here, and a save 1.7 times as long: each buffer of the HTTP/2
//! stream is mapped anew. dlmalloc and mimalloc mend that for 20 to 60 MiB more.
//!
//! A node that is reloaded starts the program anew in the same way, and its etcd stays.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;

use crate::environment::corrected;
use crate::signals;

/// Half the peak of the default number of arenas, at the same speed. Buffers from 4 MiB on go back
/// when they are freed; from 1 MiB on, as it once was, a check of a file spent a fifth of its time
/// on getting them again.
const SETTINGS: [(&str, &str); 2] =
    [("MALLOC_ARENA_MAX", "2"), ("MALLOC_MMAP_THRESHOLD_", "4194304")];

/// Starts this program again, with the settings unless somebody has made one of them. Returns when
/// there is nothing to do or it cannot be done, as where `/proc` is missing: then more memory is
/// held, and odd variables are refused.
pub(crate) fn with_usable_environment() {
    // The second start finds everything as it should be and goes on: the program starts itself
    // again once at most.
    let chosen = SETTINGS.iter().any(|(name, _)| std::env::var_os(name).is_some());
    let (settings, corrected) = (if chosen { &[][..] } else { &SETTINGS }, corrected());
    if chosen && corrected.is_empty() {
        // Before anything else: a node that is asked to stop ends its etcd, too.
        return signals::catch();
    }
    let Ok(program) = std::env::current_exe() else { return };
    let mut arguments = std::env::args_os();
    let Some(name) = arguments.next() else { return };
    #[expect(clippy::disallowed_methods, reason = "it takes this process's place and starts none")]
    let mut again = std::process::Command::new(program);
    // Returns only when it fails, and then nothing has changed.
    // `exec` keeps process id, files and signals: whoever started the program notices nothing.
    let again = again.arg0(name).args(arguments);
    let _ = again.envs(settings.iter().copied()).envs(corrected).exec();
}

/// The program as it was typed, which an update may have replaced since.
pub(crate) fn program() -> OsString {
    std::env::args_os().next().unwrap_or_default()
}

/// Starts the program that is installed now in the place of this one, with the same arguments.
/// Returns only when that fails.
#[expect(clippy::disallowed_methods, reason = "it takes this process's place and starts none")]
pub(crate) fn with_new_program() -> io::Error {
    std::process::Command::new(program()).args(std::env::args_os().skip(1)).exec()
}
