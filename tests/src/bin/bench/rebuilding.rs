//! Compares restores that rebuild the database with plain restores of the same snapshot.
//!
//! The scaling benchmark needs databases that would take too long to fill in a real etcd. The
//! restore engine generates them instead, so their pages are in order.

use std::io::{BufWriter, Read as _, Write as _};
use std::path::Path;
use std::process::Command;

use bytes::Bytes;
use etcdr_restore_engine::bolt::writer::Writer;
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_schemas::Revision;
use etcdr_schemas::pb::disk::KeyValue;
use prost::Message as _;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::measure::{Samples, check_goals, measure};
use crate::{BenchRepository, Settings, import_used_snapshot, pods};

/// Runs the benchmark on a used database of `megabytes`.
pub(crate) async fn run(settings: &Settings, megabytes: u64) -> anyhow::Result<serde_json::Value> {
    let temp_dir = tempfile::tempdir()?;
    let dir = temp_dir.path();
    println!("\n== {megabytes} MB, restored plainly and written anew ==");
    let (repo, plain_file) = import_used_snapshot(settings, dir, megabytes).await?;
    let size = std::fs::metadata(plain_file)?.len();
    let mut samples = [
        ("restore", &[][..]),
        ("restore --rebuild", &["--rebuild"]),
        ("restore --history current", &["--history", "current"]),
        ("restore --only-prefix", &["--only-prefix", "/registry/configmaps/team-1"]),
    ]
    .map(|(name, flags)| (Samples::new(name), flags));

    let target = dir.join("restored");
    for _ in 0..settings.rounds {
        for (sample, flags) in &mut samples {
            let mut command = repo.etcdr(settings);
            command.args(["restore", "latest", "--name", "m", "--data-dir"]).arg(&target);
            sample.push(measure(command.args(*flags))?);
            std::fs::remove_dir_all(&target)?;
        }
    }

    samples.iter().for_each(|(sample, _)| sample.print(size));
    let [(restore, _), (rebuild, _), (current, _), _] = &samples;
    let ratios = check_goals(&[
        ("rebuild / restore", rebuild.median() / restore.median(), "<= 1.5"),
        ("history current / restore", current.median() / restore.median(), "<= 1.5"),
    ]);
    Ok(json!({
        "megabytes": megabytes,
        "snapshot_bytes": size,
        "samples": samples.iter().map(|(sample, _)| sample.to_json()).collect::<Vec<_>>(),
        "ratios": ratios,
    }))
}

/// The kind of records in a generated database.
#[derive(Clone, Copy)]
pub(crate) enum RecordKind {
    /// Complete pods. Every fourth record is a second version of an earlier pod.
    Pods,
    /// Truncated pods, each with its own key. Ten million of these take 8 GB.
    Small,
}

impl RecordKind {
    /// Returns the approximate size of one record in a densely packed database.
    const fn record_bytes(self) -> u64 {
        match self {
            Self::Pods => 4096,
            Self::Small => 780,
        }
    }

    /// Returns the key and value of a record, and the number of revisions since the key was
    /// created.
    fn generate_record(self, number: u64) -> (Bytes, Bytes, i64) {
        let is_update = matches!(self, Self::Pods) && number % 4 == 3;
        let (key, value) = pods::pod(if is_update { number - 3 } else { number });
        match self {
            Self::Pods => (key, value, if is_update { 3 } else { 0 }),
            Self::Small => (key, pods::truncate_pod(&value, 630), 0),
        }
    }
}

/// Compares the CPU time per byte of a large database with that of a database one fifth its size.
///
/// The two sizes are measured in turn. A plain file write is included to show the kernel's share,
/// because the kernel may spend more time per page on a large file.
#[allow(clippy::cast_precision_loss)]
pub(crate) fn measure_scaling(
    settings: &Settings,
    megabytes: u64,
    record_kind: RecordKind,
) -> anyhow::Result<serde_json::Value> {
    const NAMES: [&str; 3] = ["restore", "verify semantic", "write and sync as much"];
    let mut databases = Vec::new();
    for megabytes in [megabytes / 5, megabytes] {
        let temp_dir = tempfile::tempdir()?;
        let (repo, size) =
            create_repository_with_snapshot(settings, temp_dir.path(), megabytes, record_kind)?;
        let count = (megabytes << 20) / record_kind.record_bytes();
        databases.push((temp_dir, repo, size, count, NAMES.map(Samples::new)));
    }

    for _ in 0..settings.rounds {
        for (temp_dir, repo, size, _, samples) in &mut databases {
            let target = temp_dir.path().join("restored");
            let restore = ["restore", "latest", "--name", "m", "--data-dir"];
            samples[0].push(measure(repo.etcdr(settings).args(restore).arg(&target))?);
            std::fs::remove_dir_all(&target)?;

            let verify = ["verify", "latest", "--level", "semantic"];
            samples[1].push(measure(repo.etcdr(settings).args(verify))?);

            let files = [format!("of={}", target.display()), format!("count={}", *size >> 17)];
            let mut write = Command::new("dd");
            samples[2]
                .push(measure(write.args(["if=/dev/zero", "bs=128k", "conv=fsync"]).args(files))?);
            std::fs::remove_file(&target)?;
        }
    }

    let mut costs = Vec::new();
    let mut sizes = Vec::new();
    let mut peak = 0.0;
    for (_, _, size, count, samples) in &databases {
        println!("\n== {} MB in {count} rows, for the cost of a byte ==", size / 1_000_000);
        samples.iter().for_each(|sample| sample.print(*size));
        let json = samples.each_ref().map(Samples::to_json);
        sizes.push(json!({ "snapshot_bytes": size, "rows": count, "samples": json }));
        let cpu_per_byte =
            |sample: &Samples| sample.cpu_seconds().unwrap_or(f64::NAN) / *size as f64;
        costs.push(samples.each_ref().map(cpu_per_byte));
        peak = samples.iter().filter_map(Samples::peak_mib).fold(peak, f64::max);
    }

    let ratio = |index: usize| costs[1][index] / costs[0][index];
    let ratios = check_goals(&[
        ("restore, large / small", ratio(0), "<= 1.15"),
        ("verify semantic, large / small", ratio(1), "<= 1.15"),
        ("write and sync, large / small", ratio(2), "-"),
        ("MiB of these", peak, "<= 256"),
    ]);
    Ok(json!({ "sizes": sizes, "ratios": ratios }))
}

/// Creates a repository with one generated snapshot, and returns it with the snapshot's size in
/// bytes.
fn create_repository_with_snapshot(
    settings: &Settings,
    dir: &Path,
    megabytes: u64,
    record_kind: RecordKind,
) -> anyhow::Result<(BenchRepository, u64)> {
    let plain_file = dir.join("plain.db");
    write_snapshot(&plain_file, megabytes, record_kind)?;
    let size = std::fs::metadata(&plain_file)?.len();
    let repo = BenchRepository::init(settings, dir)?;
    measure(repo.etcdr(settings).args(["snapshot", "import"]).arg(&plain_file))?;
    std::fs::remove_file(&plain_file)?;
    Ok((repo, size))
}

/// Generates a snapshot file of about `megabytes`.
pub(crate) fn write_snapshot(
    path: &Path,
    megabytes: u64,
    record_kind: RecordKind,
) -> anyhow::Result<()> {
    let count = (megabytes << 20) / record_kind.record_bytes();
    let file = std::fs::File::create(path)?;
    let mut writer = Writer::create(BufWriter::with_capacity(1 << 20, file), 4096)?;
    writer.bucket(b"key")?;

    for number in 0..count {
        let revision = i64::try_from(number)? + 2;
        let (key, value, age) = record_kind.generate_record(number);
        let record = KeyValue {
            key: Some(key),
            create_revision: Some(revision - age),
            mod_revision: Some(revision),
            version: Some(if age > 0 { 2 } else { 1 }),
            value: Some(value),
            lease: None,
        };
        writer.row(&RowKey::put(Revision(revision), 0).encode(), &record.encode_to_vec())?;
    }

    writer.bucket(b"lease")?;
    writer.bucket(b"members")?;
    writer.row(b"1", br#"{"id":1,"peerURLs":["http://127.0.0.1:1"],"name":"m"}"#)?;
    writer.bucket(b"meta")?;
    writer.row(b"consistent_index", &count.to_be_bytes())?;
    writer.finish()?.into_inner()?;
    append_checksum(path)
}

/// Appends the SHA-256 of the file's contents to the file, as etcd does for a snapshot.
fn append_checksum(path: &Path) -> anyhow::Result<()> {
    let mut file = std::fs::OpenOptions::new().read(true).append(true).open(path)?;
    let mut hasher = Sha256::new();
    let mut chunk = vec![0; 1 << 20];
    loop {
        match file.read(&mut chunk)? {
            0 => break,
            len => hasher.update(&chunk[..len]),
        }
    }
    Ok(file.write_all(&hasher.finalize())?)
}
