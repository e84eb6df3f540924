//! From a snapshot and the changes after it to a data directory of the newest moment; beside it,
//! the same changes given to an etcd again, which is how a moment is built where no tool can do it
//! without one.
//!
//! The price of the changes is what the moment takes more than the snapshot alone. It is told of
//! the replay, which writes the database of the moment, and of the whole restore, which checks all
//! rows, too. A snapshot of that moment is restored as well: it has as many rows to check.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context as _;
use chrono::Utc;
use etcdr_node::{Client, ConnectOptions, EtcdBinary};
use etcdr_operations::archive::MomentName;
use etcdr_operations::archive::finder::Finder;
use etcdr_repository::{Identities, Repository, StoreOptions};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::ClusterName;
use etcdr_schemas::io::Hidden;
use etcdr_schemas::report::History;
use serde_json::{Value, json};

use crate::measure::{Samples, goals, measure};
use crate::streaming::{put_all, value_size};
use crate::{Keys, Settings, start};

/// What of the history is kept, and the most seconds of a processor that the replay of a million
/// changes of 400 bytes may take.
const WAYS: [(&str, f64); 2] = [("current", 1.6), ("all", 0.8)];
/// One in so many changes is given to an etcd again.
const PART: u64 = 10;

/// `changes` are those after the newest snapshot.
#[allow(clippy::cast_precision_loss)]
pub(crate) async fn run(
    settings: &Settings,
    keys: &Keys,
    folder: &Path,
    changes: u64,
) -> anyhow::Result<Value> {
    let target = folder.join("restored");
    let mut samples = [
        (Samples::new("latest, --history current"), "latest", "current"),
        (Samples::new("now, --history current"), "now", "current"),
        (Samples::new("latest, --history all"), "latest", "all"),
        (Samples::new("now, --history all"), "now", "all"),
    ];
    let mut folded = [
        (Samples::new("folded, --history current"), "latest", "current"),
        (Samples::new("folded, --history all"), "latest", "all"),
    ];
    restore(settings, keys, &target, &mut samples)?;
    measure(keys.etcdr(settings).args(["stream", "fold", "now"]))?;
    restore(settings, keys, &target, &mut folded)?;
    let size = changes * value_size()? as u64;
    samples.iter().chain(&folded).for_each(|(samples, ..)| samples.print(size));
    let millions = changes as f64 / 1e6;
    let mut ratios = Vec::new();
    for ((history, wanted), pair) in WAYS.iter().zip(samples.chunks_exact(2)) {
        let [(snapshot, ..), (moment, ..)] = pair else { continue };
        let replayed =
            [replayed(settings, keys, "base", history)?, replayed(settings, keys, "now", history)?];
        for (work, [before, after], wanted) in [
            ("replay", [&replayed[0], &replayed[1]], format!("<= {wanted}")),
            ("restore", [snapshot, moment], "<= 1.6".to_owned()),
        ] {
            let cost = before.cpu_seconds().zip(after.cpu_seconds());
            let cost = cost.map(|(before, after)| (after - before) / millions);
            let cost = cost.context("no processor time")?;
            let name = format!("{work} cpu s/million, {history}");
            ratios.extend(goals(&[(&name, cost, &wanted)]));
        }
    }
    let again = by_etcd(settings, keys, &target, changes / PART).await? * PART as f64;
    println!("{:<28} {again:>8.2} s   for all, measured with a part", "through etcd's client");
    Ok(json!({
        "samples": samples.into_iter().chain(folded).map(|one| one.0.json()).collect::<Vec<_>>(),
        "ratios": ratios,
        "through_etcd_seconds": again,
    }))
}

/// Replays a moment as a whole process: `now`, or the snapshot that it begins with.
fn replayed(
    settings: &Settings,
    keys: &Keys,
    name: &str,
    history: &str,
) -> anyhow::Result<Samples> {
    let mut samples = Samples::new("replay");
    for _ in 0..settings.rounds {
        let mut replay = Command::new(std::env::current_exe()?);
        samples.push(measure(replay.arg("replay").arg(&keys.dir).args([name, history]))?);
    }
    Ok(samples)
}

/// What that process does. Nothing stays.
pub(crate) async fn replay(dir: &Path, name: &str, history: &str) -> anyhow::Result<()> {
    let location = format!("file://{}", dir.join("repository").display()).parse()?;
    let repository = Repository::open(&location, &StoreOptions::default()).await?;
    let identities = Identities::read(&[dir.join("keys/identity.txt")])?;
    let (cluster, now) = (ClusterName::default(), Utc::now());
    let finder = Finder::new(&repository, &cluster, &identities, now);
    let mut found = finder.find(MomentName::Now, None).await?.context("nothing is archived")?;
    if name == "base" {
        let base = MomentName::Revision(found.base.revision());
        found = finder.find(base, None).await?.context("nothing is archived")?;
    }
    let history = if history == "all" { History::All } else { History::Current };
    let file = OutFile::create(&dir.join("moment.db"))?;
    finder.write(&found, history, file, Arc::new(Hidden)).await?;
    Ok(())
}

/// What is restored, and what of its history is kept.
type Case = (Samples, &'static str, &'static str);

fn restore(
    settings: &Settings,
    keys: &Keys,
    target: &Path,
    cases: &mut [Case],
) -> anyhow::Result<()> {
    for _ in 0..settings.rounds {
        for (samples, source, history) in &mut *cases {
            let mut restore = keys.etcdr(settings);
            restore.args(["restore", source, "--history", history, "--name", "m", "--data-dir"]);
            samples.push(measure(restore.arg(target))?);
            std::fs::remove_dir_all(target)?;
        }
    }
    Ok(())
}

/// Seconds in which an etcd that runs on the restored snapshot takes so many changes.
async fn by_etcd(
    settings: &Settings,
    keys: &Keys,
    target: &Path,
    changes: u64,
) -> anyhow::Result<f64> {
    let mut restore = keys.etcdr(settings);
    measure(restore.args(["restore", "latest", "--name", "m", "--data-dir"]).arg(target))?;
    let binary = EtcdBinary::locate(Some(&settings.etcd), None).await?;
    let cluster = start(&binary, target).await?;
    let endpoint = cluster.endpoints().first().context("no endpoint")?.clone();
    let client = Client::connect(&ConnectOptions::new(&endpoint)).await?;
    let began = Instant::now();
    put_all(&client, changes).await?;
    Ok(began.elapsed().as_secs_f64())
}
