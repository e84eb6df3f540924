//! Measures `undelete` for a namespace with 2,000 objects in a cluster with 100,000 objects, and
//! for 100,000 keys beside etcd's own batched puts.

use std::time::Instant;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use etcdr_node::{Client, ConnectOptions, EtcdBinary};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};

use crate::measure::{Samples, check_goals, measure};
use crate::{BenchRepository, Settings, start_etcd};

const NAMESPACES: usize = 50;
const OBJECTS_PER_NAMESPACE: usize = 2000;
const PLAIN_KEYS: usize = 100_000;
const PER_TRANSACTION: usize = 100;
/// The key directories of the resource kinds, which the objects cycle through. Each Secret is owned
/// by the preceding Deployment.
const DIRECTORIES: [&str; 5] =
    ["deployments", "secrets", "services/specs", "configmaps", "serviceaccounts"];

pub(crate) async fn run(settings: &Settings) -> anyhow::Result<Value> {
    let temp_dir = tempfile::tempdir()?;
    let binary = EtcdBinary::locate(Some(&settings.etcd), None).await?;
    let cluster = start_etcd(&binary, &temp_dir.path().join("source")).await?;
    let endpoint = cluster.endpoints().first().context("no endpoint")?.clone();
    let client = Client::connect(&ConnectOptions::new(&endpoint)).await?;
    fill_namespaces(&client).await?;

    let repo = BenchRepository::init(settings, temp_dir.path())?;
    measure(repo.etcdr(settings).args(["snapshot", "save", "--endpoints", &endpoint]))?;
    let database_bytes = client.status().await?.db_size;

    let mut samples = Samples::new("etcdr undelete -n");
    delete_namespace(&client).await?;
    for _ in 0..settings.rounds {
        let mut command = repo.etcdr(settings);
        command.env("XDG_STATE_HOME", temp_dir.path());
        command.args(["undelete", "-n", "team-0", "--yes", "--watch=0s", "--endpoints", &endpoint]);
        samples.push(measure(&mut command)?);

        let restored = delete_namespace(&client).await?;
        ensure!(restored == OBJECTS_PER_NAMESPACE as u64, "{restored} objects were restored");
    }

    samples.print(database_bytes);

    let started = Instant::now();
    fill_plain_keys(&client).await?;
    let put_seconds = started.elapsed().as_secs_f64();
    measure(repo.etcdr(settings).args(["snapshot", "save", "--endpoints", &endpoint]))?;
    let mut plain = Samples::new("etcdr undelete --prefix");
    for _ in 0..settings.rounds {
        let deleted = client.writer().delete_range("/app/", "/app0").await?;
        ensure!(deleted == PLAIN_KEYS as u64, "{deleted} keys were restored");
        let mut command = repo.etcdr(settings);
        command.env("XDG_STATE_HOME", temp_dir.path());
        command.args(["undelete", "/app/", "--prefix", "--yes", "--endpoints", &endpoint]);
        plain.push(measure(&mut command)?);
    }
    plain.print(database_bytes);

    let results = [
        ("100,000 keys, seconds", plain.median(), "<= 5"),
        ("100,000 keys / batched puts", plain.median() / put_seconds, "<= 5"),
        ("undelete seconds", samples.median(), "<= 5"),
        ("undelete MiB", samples.peak_mib().unwrap_or(f64::NAN), "<= 128"),
    ];
    let goals = check_goals(&results);
    Ok(json!({"samples": samples.to_json(), "plain": plain.to_json(), "goals": goals}))
}

async fn fill_namespaces(client: &Client) -> anyhow::Result<()> {
    let writer = client.writer();
    let names = (0..NAMESPACES).map(|number| format!("team-{number}"));
    let namespace = |name: String| {
        let value = json!({"metadata": {"uid": name}}).to_string();
        (format!("/registry/namespaces/{name}").into(), value.into())
    };
    writer.txn_put(names.chain(["kube-system".to_owned()]).map(namespace), 0).await?;

    let starts = (0..NAMESPACES * OBJECTS_PER_NAMESPACE).step_by(PER_TRANSACTION);
    let puts = starts
        .map(|start| writer.txn_put((start..start + PER_TRANSACTION).map(generate_object), 0));
    stream::iter(puts).buffer_unordered(8).try_collect::<Vec<_>>().await?;
    Ok(())
}

async fn fill_plain_keys(client: &Client) -> anyhow::Result<()> {
    let writer = client.writer();
    let pair = |number| (format!("/app/{number}").into(), vec![b'x'; 100].into());
    let starts = (0..PLAIN_KEYS).step_by(PER_TRANSACTION);
    let puts = starts.map(|start| writer.txn_put((start..start + PER_TRANSACTION).map(pair), 0));
    stream::iter(puts).buffer_unordered(8).try_collect::<Vec<_>>().await?;
    Ok(())
}

fn generate_object(number: usize) -> (Bytes, Bytes) {
    let directory = DIRECTORIES[number % DIRECTORIES.len()];
    let mut value = json!({"metadata": {"uid": number.to_string()}, "data": "x".repeat(1000)});
    if directory == "secrets" {
        let owner = (number - 1).to_string();
        value["metadata"]["ownerReferences"] =
            json!([{"apiVersion": "apps/v1", "kind": "Deployment", "name": owner, "uid": owner}]);
    } else if directory == "services/specs" {
        let address = std::net::Ipv4Addr::from_bits(0x0a60_0000 + u32::try_from(number).unwrap());
        value["spec"] = json!({"clusterIP": address});
    }

    let key = format!("/registry/{directory}/team-{}/{number}", number / OBJECTS_PER_NAMESPACE);
    (key.into(), value.to_string().into())
}

/// Deletes the namespace `team-0`, and returns the number of objects that it contained.
async fn delete_namespace(client: &Client) -> anyhow::Result<u64> {
    let writer = client.writer();
    let mut count = 0;
    for directory in DIRECTORIES {
        let prefix = format!("/registry/{directory}/team-0");
        count += writer.delete_range(format!("{prefix}/"), format!("{prefix}0")).await?;
    }
    writer.delete_range("/registry/namespaces/team-0", "").await?;
    Ok(count)
}
