//! The `etcdr` executable.
//!
//! The code is in a library, which Cargo starts to compile while its dependencies are still being
//! optimized. A binary waits for all of them.

/// The global allocator for x86-64 musl builds, configured in `scripts/dist-build`.
///
/// musl's own allocator maps and unmaps memory every few frames of a stream, which doubles the CPU
/// time of a save. jemalloc is not used on ARM64, where it would have to be built for one page
/// size.
#[cfg(all(target_env = "musl", target_arch = "x86_64"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    etcdr::main()
}
