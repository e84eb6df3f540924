//! Makes the files of a running process fail, fill up or hang, through a preloaded library.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::{CommandOutput, command, run_to_exit};

/// The library reads the current fault from `FAULT_FILE`: a letter, followed by the text that the
/// affected paths contain. Standard error has the path `stderr`, and an `fsync` has the path
/// `fsync(PATH)`. The letters `u` and `s` are followed by an inode number instead. If the file
/// `FAULT_LOG` exists, each opened path is appended to it.
///
/// The letters `k` and `x` are followed by the number of the write, sync or rename before which
/// etcdr is killed, or which fails. That change is then logged with the prefix `interrupted`.
const LIBRARY_SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
#define NEXT(name, type, ...) ((type (*)(__VA_ARGS__))dlsym(RTLD_NEXT, name))

static int fails(const char *path, int needs_space) {
    for (int saved = errno; path; usleep(50000)) {
        char fault[256] = {0};
        int file = syscall(SYS_openat, AT_FDCWD, getenv("FAULT_FILE"), O_RDONLY | O_CLOEXEC);
        if (file >= 0) syscall(SYS_read, file, fault, sizeof fault - 1), close(file);
        errno = saved;
        if (strchr("uskx", fault[0])) break;
        if (!fault[0] || !strstr(path, fault + 1)) break;
        if (fault[0] == 'e') return errno = EIO;
        if (fault[0] == 'f') return needs_space ? errno = ENOSPC : 0;
    }
    return 0;
}
static int is_unreadable(const char *path) {
    char fault[32] = {0};
    struct stat status;
    int saved = errno;
    int log = syscall(SYS_openat, AT_FDCWD, getenv("FAULT_LOG"), O_WRONLY | O_APPEND | O_CLOEXEC);
    if (log >= 0) dprintf(log, "%s\n", path), close(log);
    int file = syscall(SYS_openat, AT_FDCWD, getenv("FAULT_FILE"), O_RDONLY | O_CLOEXEC);
    if (file >= 0) syscall(SYS_read, file, fault, sizeof fault - 1), close(file);
    int matches = fault[0] == 'u' && !stat(path, &status) && status.st_ino == atoll(fault + 1);
    errno = matches ? EIO : saved;
    return matches;
}
static int is_stale(int dir, const char *path) {
    char fault[32] = {0};
    struct stat status;
    int saved = errno;
    int file = syscall(SYS_openat, AT_FDCWD, getenv("FAULT_FILE"), O_RDONLY | O_CLOEXEC);
    if (file >= 0) syscall(SYS_read, file, fault, sizeof fault - 1), close(file);
    int matches = fault[0] == 's' && path && !fstatat(dir, path, &status, AT_EMPTY_PATH)
        && status.st_ino == atoll(fault + 1);
    errno = matches ? ESTALE : saved;
    return matches;
}
static int is_interrupted(const char *call, int file, const char *path) {
    static int changes;
    char fault[32] = {0}, link[32], target[512] = {0};
    int saved = errno;
    int control = syscall(SYS_openat, AT_FDCWD, getenv("FAULT_FILE"), O_RDONLY | O_CLOEXEC);
    if (control >= 0) syscall(SYS_read, control, fault, sizeof fault - 1), close(control);
    int counts = fault[0] == 'k' || fault[0] == 'x';
    if (counts && !path) {
        snprintf(link, sizeof link, "/proc/self/fd/%d", file);
        readlink(link, target, sizeof target - 1);
        path = target;
    }
    errno = saved;
    // Saves have their own tests.
    if (!counts || file == 1 || file == 2 || path[0] != '/') return 0;
    if (strstr(path, "/repository") || strstr(path, "/.local") || strstr(path, "/.cache")) return 0;
    if (__sync_add_and_fetch(&changes, 1) != atoi(fault + 1)) return 0;

    int log = syscall(SYS_openat, AT_FDCWD, getenv("FAULT_LOG"), O_WRONLY | O_APPEND | O_CLOEXEC);
    dprintf(log, "interrupted/%s%s\n", call, path), close(log);
    if (fault[0] == 'k') _exit(137);
    return errno = EIO;
}

int rename(const char *from, const char *to) {
    if (is_interrupted("rename", -1, to)) return -1;
    return NEXT("rename", int, const char *, const char *)(from, to);
}

ssize_t pwrite64(int file, const void *data, size_t size, off64_t offset) {
    if (is_interrupted("write", file, NULL)) return -1;
    return syscall(SYS_pwrite64, file, data, size, offset);
}

int fault_open(const char *path, int flags, int mode) __asm__("open64");
int fault_open(const char *path, int flags, int mode) {
    if (is_unreadable(path) || fails(path, flags & O_CREAT)) return -1;
    return NEXT("open64", int, const char *, int, ...)(path, flags, mode);
}
int fault_statx(int dir, const char *path, int flags, int mask, void *out) __asm__("statx");
int fault_statx(int dir, const char *path, int flags, int mask, void *out) {
    if (is_stale(dir, path)) return -1;
    return fails(path, 0) ? -1 : syscall(SYS_statx, dir, path, flags, mask, out);
}
void *opendir(const char *path) {
    if (is_unreadable(path)) return NULL;
    return fails(path, 0) ? NULL : NEXT("opendir", void *, const char *)(path);
}
int mkdir(const char *path, mode_t mode) {
    return fails(path, access(path, F_OK)) ? -1 : syscall(SYS_mkdirat, AT_FDCWD, path, mode);
}
static int open_file_fails(int file, int needs_space) {
    char link[32], path[512] = "stderr";
    int saved = errno;
    int has_fault = syscall(SYS_faccessat, AT_FDCWD, getenv("FAULT_FILE"), F_OK) == 0;
    if (has_fault && file != 2) {
        snprintf(link, sizeof link, "/proc/self/fd/%d", file);
        ssize_t length = readlink(link, path, sizeof path - 1);
        path[length < 0 ? 0 : length] = 0;
    }
    errno = saved;
    return has_fault && fails(path, needs_space);
}
int fsync(int file) {
    if (is_interrupted("fsync", file, NULL)) return -1;
    char link[32], path[512] = "fsync(";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    readlink(link, path + 6, sizeof path - 8);
    return fails(strcat(path, ")"), 0) ? -1 : syscall(SYS_fsync, file);
}
ssize_t read(int file, void *data, size_t size) {
    return open_file_fails(file, 0) ? -1 : syscall(SYS_read, file, data, size);
}
ssize_t write(int file, const void *data, size_t size) {
    if (is_interrupted("write", file, NULL)) return -1;
    return open_file_fails(file, 1) ? -1 : syscall(SYS_write, file, data, size);
}"#;

/// The way in which files misbehave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileFault {
    /// Every access fails with an I/O error.
    Fail,
    /// Nothing can be created or written.
    Full,
    /// Every access blocks until the fault ends.
    Hang,
}

/// The way in which one write, sync or rename goes wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interruption {
    /// The process ends before it, without any cleanup.
    Kill,
    /// It fails with an I/O error.
    Failure,
}

/// The control over the faults of the processes that have [`FileFaults::env`].
#[derive(Debug)]
pub struct FileFaults {
    library: PathBuf,
    control_file: PathBuf,
}

impl FileFaults {
    /// Compiles the library into `dir`. `name` distinguishes several controls in one directory.
    ///
    /// # Panics
    /// Panics if the C compiler fails.
    #[must_use]
    pub fn new(dir: &Path, name: &str) -> Self {
        let library = dir.join(format!("{name}.faults.so"));
        let mut compiler = command("cc");
        compiler.args(["-shared", "-fPIC", "-w", "-x", "c", "-", "-o"]).arg(&library);
        run_to_exit(&mut compiler, LIBRARY_SOURCE.as_bytes()).assert_ok();
        Self { library, control_file: dir.join(format!("{name}.fault")) }
    }

    /// Returns the assignments of the environment variables that subject a process to the faults.
    #[must_use]
    pub fn env(&self) -> [String; 2] {
        [("LD_PRELOAD", &self.library), ("FAULT_FILE", &self.control_file)]
            .map(|(name, path)| format!("{name}={}", path.display()))
    }

    /// Applies `fault` to the paths that contain `part`, and ends any other fault.
    ///
    /// # Panics
    /// Panics if the control file cannot be written.
    pub fn start(&self, fault: FileFault, part: &str) {
        let letter = match fault {
            FileFault::Fail => 'e',
            FileFault::Full => 'f',
            FileFault::Hang => 'h',
        };
        self.set(&format!("{letter}{part}"));
    }

    /// Makes opening one file or directory fail, even after it is renamed. A new file at the same
    /// path is not affected.
    ///
    /// # Panics
    /// Panics if `path` does not exist.
    pub fn make_unreadable(&self, path: &Path) {
        self.set_for_inode('u', path);
    }

    /// Like [`Self::make_unreadable`], but `stat` fails instead, as it can on a share.
    ///
    /// # Panics
    /// Panics if `path` does not exist.
    pub fn make_stale(&self, path: &Path) {
        self.set_for_inode('s', path);
    }

    fn set_for_inode(&self, letter: char, path: &Path) {
        if path.is_file() {
            // Once the file has been replaced, another one could get its inode number.
            let link = self.control_file.with_extension("inode");
            drop(fs::remove_file(&link));
            fs::hard_link(path, link).expect("a file on the same file system");
        }
        self.set(&format!("{letter}{}", path.metadata().expect("an existing file").ino()));
    }

    /// Runs `command` under the current fault. Also returns the paths that it has tried to open.
    ///
    /// # Panics
    /// Panics if the command hangs, or if its log cannot be written.
    pub fn run_traced(&self, command: &mut Command) -> (CommandOutput, BTreeSet<PathBuf>) {
        let log = self.control_file.with_extension("opened");
        fs::write(&log, "").expect("a log");
        command.env("LD_PRELOAD", &self.library).env("FAULT_FILE", &self.control_file);
        let output = run_to_exit(command.env("FAULT_LOG", &log), &[]);
        (output, fs::read_to_string(log).expect("a log").lines().map(PathBuf::from).collect())
    }

    /// Runs `command`, and interrupts its change with this `number`, counted from 1. Also returns a
    /// description of that change, or `None` if the command made fewer.
    pub fn run_interrupted(
        &self,
        command: &mut Command,
        interruption: Interruption,
        number: usize,
    ) -> (CommandOutput, Option<PathBuf>) {
        self.set(&format!(
            "{}{number}",
            if interruption == Interruption::Kill { 'k' } else { 'x' }
        ));
        let (output, opened) = self.run_traced(command);
        self.end();
        (output, opened.into_iter().find(|path| path.starts_with("interrupted")))
    }

    fn set(&self, fault: &str) {
        let staged = self.control_file.with_extension("next");
        fs::write(&staged, fault).expect("a control file");
        fs::rename(staged, &self.control_file).expect("a control file");
    }

    /// Ends the fault.
    pub fn end(&self) {
        drop(fs::remove_file(&self.control_file));
    }
}
