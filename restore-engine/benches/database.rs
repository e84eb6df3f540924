//! Measures the throughput of reading a large database from the page cache.
//!
//! Run `cargo bench -p etcdr-restore-engine`. By default, the benchmark generates a 1 GiB database.
//! Set `ETCDR_BENCH_FILE` to use an existing database or snapshot file instead.
#![expect(clippy::print_stdout, reason = "figures are what a benchmark is for")]

use std::fs::File;
use std::io::{BufWriter, Read, Write};
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Instant;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::bolt::writer::Writer;
use etcdr_restore_engine::check::structure;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_restore_engine::scan::{View, hash_kv, key_space};
use etcdr_restore_engine::semantic::examine;
use etcdr_restore_engine::stream::SnapshotScanner;
use etcdr_restore_engine::{Result, status};
use etcdr_schemas::{NoProgress, Revision, RunningSha256};

const DEFAULT_RECORD_COUNT: i64 = 1_000_000;
const MAX_VALUE_BYTES: usize = 900;

fn main() -> Result<()> {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = match std::env::var_os("ETCDR_BENCH_FILE") {
        Some(path) => path.into(),
        None => {
            let path = dir.path().join("snapshot.db");
            measure("write", 1 << 30, || generate_snapshot(&path))?;
            path
        }
    };

    let db = Db::open(LocalFile::open(&path)?)?;
    println!("{} MiB, pages of {}", db.size() >> 20, db.page_size());
    let Some(key_bucket) = db.bucket(b"key")? else { return Ok(()) };

    for _ in 0..2 {
        measure("scan", db.size(), || {
            db.scan(&key_bucket, &mut |_, _| Ok(ControlFlow::Continue(()))).map(|()| 0)
        })?;
        measure("check", db.size(), || {
            structure::check(&db, 1, &NoProgress).map(|findings| findings.len() as u64)
        })?;
        measure("check on 2", db.size(), || {
            structure::check(&db, 2, &NoProgress).map(|findings| findings.len() as u64)
        })?;
        measure("examine", db.size(), || {
            let examined = examine(LocalFile::open(&path)?, None, 2, &NoProgress)?;
            Ok(examined.semantic.map_or(0, |semantic| semantic.findings.len() as u64))
        })?;
        measure("status", db.size(), || status(&db, 2).map(|status| u64::from(status.hash)))?;
        measure("state", db.size(), || {
            let mut keys = 0;
            View::open(&db, 2)?.state(None, &mut |_| {
                keys += 1;
                Ok(ControlFlow::Continue(()))
            })?;
            Ok(keys)
        })?;
        measure("hash_kv", db.size(), || hash_kv(&db, None, 2).map(|hash| u64::from(hash.hash)))?;
        measure("key_space", db.size(), || key_space(&db, None, 2).map(|space| space.live_keys))?;
        measure("sha256", db.size(), || hash_file(&path))?;
        measure("scanner", db.size(), || scan_stream(&path))?;
    }
    Ok(())
}

/// Runs `work` and prints its duration, its throughput over `bytes`, and its result.
fn measure(name: &str, bytes: u64, work: impl FnOnce() -> Result<u64>) -> Result<()> {
    // `ETCDR_BENCH_ONLY` selects a single benchmark, for profiling or measuring CPU time.
    if std::env::var("ETCDR_BENCH_ONLY").is_ok_and(|only| only != name && name != "write") {
        return Ok(());
    }

    let start = Instant::now();
    let outcome = work()?;
    let seconds = start.elapsed().as_secs_f64();
    let rate = f64::from(u32::try_from(bytes >> 20).unwrap_or(u32::MAX)) / seconds;
    println!("{name:10} {seconds:7.3} s {rate:8.0} MiB/s   ({outcome})");
    Ok(())
}

/// Writes a snapshot file of about 1 GiB to `path`.
fn generate_snapshot(path: &Path) -> Result<u64> {
    let file = File::create(path).expect("a file in a temporary directory");
    let mut writer = Writer::create(BufWriter::with_capacity(1 << 20, file), 4096)?;
    writer.bucket(b"key")?;

    let mut message = Vec::new();
    // Many small records are the worst case. Try `ETCDR_BENCH_ROWS=8000000`.
    let rows = std::env::var("ETCDR_BENCH_ROWS").ok().and_then(|text| text.parse().ok());
    let rows: i64 = rows.unwrap_or(DEFAULT_RECORD_COUNT);
    let value_size =
        MAX_VALUE_BYTES.min(usize::try_from((1 << 30) / rows.max(1)).unwrap_or(MAX_VALUE_BYTES));

    for main in 2..2 + rows {
        message.clear();
        message.extend_from_slice(b"\x0a\x24");
        write!(message, "/registry/pods/default/{:013}", main % (rows / 2)).expect("memory");
        message.extend_from_slice(b"\x2a");
        let low_bits = u8::try_from(value_size & 0x7f).unwrap_or_default();
        message.extend([low_bits | 0x80, u8::try_from(value_size >> 7).unwrap_or_default()]);
        message.resize(message.len() + value_size, b'v');
        writer.row(&RowKey::put(Revision(main), 0).encode(), &message)?;
    }

    writer.bucket(b"meta")?;
    writer.row(b"consistent_index", &7u64.to_be_bytes())?;
    writer.row(b"scheduledCompactRev", &RowKey::put(Revision(rows / 3), 0).encode())?;
    writer.finish()?.flush().expect("space in a temporary directory");

    let mut hasher = RunningSha256::new();
    for_each_chunk(path, &mut |chunk| {
        hasher.update(chunk);
        Ok(())
    })?;
    let mut file = File::options().append(true).open(path).expect("the file just made");
    file.write_all(hasher.finish().as_bytes()).expect("space in a temporary directory");
    Ok(0)
}

/// Only hashes the file, which gives an upper bound for the scanner's throughput.
fn hash_file(path: &Path) -> Result<u64> {
    let mut hasher = RunningSha256::new();
    for_each_chunk(path, &mut |chunk| {
        hasher.update(chunk);
        Ok(())
    })?;
    Ok(u64::from(hasher.finish().as_bytes()[0]))
}

/// Streams the file through the snapshot scanner.
fn scan_stream(path: &Path) -> Result<u64> {
    let mut scanner = SnapshotScanner::new();
    scanner.push(&[])?;
    for_each_chunk(path, &mut |chunk| scanner.push(chunk))?;
    scanner.finish().map(|scanned| u64::try_from(scanned.facts.revision.0).unwrap_or_default())
}

/// Reads the file in chunks of just under 32 KiB, the size that etcd sends. The odd size makes
/// pages straddle chunk boundaries.
fn for_each_chunk(path: &Path, consume: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
    let mut file = File::open(path).expect("the file just made");
    let mut chunk = vec![0; 32 * 1024 - 9];
    loop {
        let read = file.read(&mut chunk).expect("a readable file");
        if read == 0 {
            return Ok(());
        }
        consume(&chunk[..read])?;
    }
}
