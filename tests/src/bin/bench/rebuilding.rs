//! Restores that write the database anew, against plain ones of the same image.
//!
//! The database is written by the engine itself, with every fourth pod written twice, so that there
//! is history; a server would take minutes to fill it and the restore reads the same pages.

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

use crate::measure::{Samples, goals, measure};
use crate::{Keys, Settings, pods};

/// Measures one size.
pub(crate) fn run(settings: &Settings, megabytes: u64) -> anyhow::Result<serde_json::Value> {
    let folder = tempfile::tempdir()?;
    let dir = folder.path();
    println!("\n== {megabytes} MB, restored plainly and written anew ==");
    let (keys, size) = imported(settings, dir, megabytes, Rows::Pods)?;
    let mut samples = [
        ("restore", &[][..]),
        ("restore --rebuild", &["--rebuild"]),
        ("restore --history current", &["--history", "current"]),
        ("restore --only-prefix", &["--only-prefix", "/registry/pods/team-1"]),
    ]
    .map(|(name, flags)| (Samples::new(name), flags));
    let target = dir.join("restored");
    for _ in 0..settings.rounds {
        for (sample, flags) in &mut samples {
            let mut command = keys.etcdr(settings);
            command.args(["restore", "latest", "--name", "m", "--data-dir"]).arg(&target);
            sample.push(measure(command.args(*flags))?);
            std::fs::remove_dir_all(&target)?;
        }
    }
    samples.iter().for_each(|(sample, _)| sample.print(size));
    let [(restore, _), (rebuild, _), (current, _), _] = &samples;
    let ratios = goals(&[
        ("rebuild / restore", rebuild.median() / restore.median(), "<= 1.5"),
        ("history current / restore", current.median() / restore.median(), "<= 1.5"),
    ]);
    Ok(json!({
        "megabytes": megabytes,
        "snapshot_bytes": size,
        "samples": samples.iter().map(|(sample, _)| sample.json()).collect::<Vec<_>>(),
        "ratios": ratios,
    }))
}

/// What a database is made of.
#[derive(Clone, Copy)]
pub(crate) enum Rows {
    /// Pods, every fourth row a second version.
    Pods,
    /// Pieces of pods, each under a key of its own: ten million in 8 GB.
    Small,
}

impl Rows {
    /// Bytes of a row in a packed database, about.
    const fn bytes(self) -> u64 {
        match self {
            Self::Pods => 4096,
            Self::Small => 780,
        }
    }

    /// Key and value of a row, and how many rows before it the key was created.
    fn row(self, number: u64) -> (Bytes, Bytes, i64) {
        let again = matches!(self, Self::Pods) && number % 4 == 3;
        let (key, value) = pods::pod(if again { number - 3 } else { number });
        match self {
            Self::Pods => (key, value, if again { 3 } else { 0 }),
            Self::Small => (key, pods::shortened(&value, 630), 0),
        }
    }
}

/// Processor time for each byte of a large database, beside that of one with a fifth of its size.
/// The two are measured in turn. A plain write shows the kernel's share: the pages of a large file
/// may cost it more.
#[allow(clippy::cast_precision_loss)]
pub(crate) fn scaling(
    settings: &Settings,
    megabytes: u64,
    rows: Rows,
) -> anyhow::Result<serde_json::Value> {
    const NAMES: [&str; 3] = ["restore", "verify semantic", "write and sync as much"];
    let mut all = Vec::new();
    for megabytes in [megabytes / 5, megabytes] {
        let folder = tempfile::tempdir()?;
        let (keys, size) = imported(settings, folder.path(), megabytes, rows)?;
        let count = (megabytes << 20) / rows.bytes();
        all.push((folder, keys, size, count, NAMES.map(Samples::new)));
    }
    for _ in 0..settings.rounds {
        for (folder, keys, size, _, samples) in &mut all {
            let target = folder.path().join("restored");
            let restore = ["restore", "latest", "--name", "m", "--data-dir"];
            samples[0].push(measure(keys.etcdr(settings).args(restore).arg(&target))?);
            std::fs::remove_dir_all(&target)?;
            let verify = ["verify", "latest", "--level", "semantic"];
            samples[1].push(measure(keys.etcdr(settings).args(verify))?);
            let files = [format!("of={}", target.display()), format!("count={}", *size >> 17)];
            let mut write = Command::new("dd");
            samples[2]
                .push(measure(write.args(["if=/dev/zero", "bs=128k", "conv=fsync"]).args(files))?);
            std::fs::remove_file(&target)?;
        }
    }
    let (mut costs, mut sizes, mut peak) = (Vec::new(), Vec::new(), 0.0);
    for (_, _, size, count, samples) in &all {
        println!("\n== {} MB in {count} rows, for the cost of a byte ==", size / 1_000_000);
        samples.iter().for_each(|sample| sample.print(*size));
        let json = samples.each_ref().map(Samples::json);
        sizes.push(json!({ "snapshot_bytes": size, "rows": count, "samples": json }));
        let cost = |sample: &Samples| sample.cpu_seconds().unwrap_or(f64::NAN) / *size as f64;
        costs.push(samples.each_ref().map(cost));
        peak = samples.iter().filter_map(Samples::peak_mib).fold(peak, f64::max);
    }
    let ratio = |at: usize| costs[1][at] / costs[0][at];
    let ratios = goals(&[
        ("restore, large / small", ratio(0), "<= 1.15"),
        ("verify semantic, large / small", ratio(1), "<= 1.15"),
        ("write and sync, large / small", ratio(2), "-"),
        ("MiB of these", peak, "<= 256"),
    ]);
    Ok(json!({ "sizes": sizes, "ratios": ratios }))
}

/// A repository with one snapshot, and the bytes of that.
fn imported(
    settings: &Settings,
    dir: &Path,
    megabytes: u64,
    rows: Rows,
) -> anyhow::Result<(Keys, u64)> {
    let plain = dir.join("plain.db");
    write_snapshot(&plain, megabytes, rows)?;
    let size = std::fs::metadata(&plain)?.len();
    let keys = Keys::make(settings, dir)?;
    measure(keys.etcdr(settings).args(["snapshot", "import"]).arg(&plain))?;
    std::fs::remove_file(&plain)?;
    Ok((keys, size))
}

/// A snapshot file of about this size.
pub(crate) fn write_snapshot(path: &Path, megabytes: u64, rows: Rows) -> anyhow::Result<()> {
    let count = (megabytes << 20) / rows.bytes();
    let file = std::fs::File::create(path)?;
    let mut writer = Writer::create(BufWriter::with_capacity(1 << 20, file), 4096)?;
    writer.bucket(b"key")?;
    for n in 0..count {
        let main = i64::try_from(n)? + 2;
        let (key, value, age) = rows.row(n);
        let row = KeyValue {
            key: Some(key),
            create_revision: Some(main - age),
            mod_revision: Some(main),
            version: Some(if age > 0 { 2 } else { 1 }),
            value: Some(value),
            lease: None,
        };
        writer.row(&RowKey::put(Revision(main), 0).encode(), &row.encode_to_vec())?;
    }
    writer.bucket(b"lease")?;
    writer.bucket(b"members")?;
    writer.row(b"1", br#"{"id":1,"peerURLs":["http://127.0.0.1:1"],"name":"m"}"#)?;
    writer.bucket(b"meta")?;
    writer.row(b"consistent_index", &count.to_be_bytes())?;
    writer.finish()?.into_inner()?;
    append_digest(path)
}

/// Reads the database in pieces and puts its digest behind it.
fn append_digest(path: &Path) -> anyhow::Result<()> {
    let mut file = std::fs::OpenOptions::new().read(true).append(true).open(path)?;
    let mut hasher = Sha256::new();
    let mut piece = vec![0; 1 << 20];
    loop {
        match file.read(&mut piece)? {
            0 => break,
            read => hasher.update(&piece[..read]),
        }
    }
    Ok(file.write_all(&hasher.finalize())?)
}
