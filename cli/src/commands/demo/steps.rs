//! The steps of the demo, which populates a cluster, backs it up, destroys it and restores it with
//! three members.
//!
//! Each step returns its result together with a line of text that describes the outcome.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use etcdr_backup::save::{self, AgreementPolicy, AlwaysCommit, SaveRequest};
use etcdr_node::{
    Client, ClusterOptions, ConnectOptions, EtcdBinary, LocalCluster, MemberSpec, free_urls,
};
use etcdr_platform::collection::FileSelection;
use etcdr_recovery::restore as operation;
use etcdr_repository::{Identities, Location, Repository, SealOptions, StoreOptions, keys};
use etcdr_restore_engine::check;
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::plan::{Bump, RestoreOptions, Target};
use etcdr_schemas::config::AgreementConfig;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::pb::etcd::RangeRequest;
use etcdr_schemas::report::{DemoReport, RestoreReceipt};
use etcdr_schemas::units::format_bytes;
use etcdr_schemas::{ClusterName, NoProgress, Progress, Revision};
use etcdr_setup::support::stop::StopFlag;

use super::objects::generate_kubernetes_object;
use super::stage_log::DemoStageLog;
use crate::context;
use crate::failure::{Failure, FailureContext as _, Result};

/// The inputs of the demo.
pub(super) struct DemoSetup {
    /// The number of keys to write.
    pub(super) key_count: u32,
    /// The etcd binary to run.
    pub(super) etcd_binary: EtcdBinary,
    /// The temporary directory that contains all files of the demo.
    pub(super) root_dir: PathBuf,
}

/// A summary of a running member's key-value store that is quick to query and compare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct KeyspaceSummary {
    revision: Revision,
    hash: u32,
    key_count: i64,
}

const MEMBER_NAMES: [&str; 3] = ["a", "b", "c"];

/// Runs all steps in order and returns the report.
pub(super) async fn run(setup: &DemoSetup, quiet: bool) -> Result<DemoReport> {
    let mut log = DemoStageLog::new(quiet);
    let (cluster, endpoint) =
        log.run_stage("Start a temporary etcd", start_original_cluster(setup)).await?;
    let name = format!("Write {} Kubernetes-like keys", setup.key_count);
    let original = log.run_stage(&name, write_sample_objects(&endpoint, setup.key_count)).await?;

    let (repository, identities) =
        log.run_stage("Create keys and an encrypted repository", create_repository(setup)).await?;
    let manifest = log.run_stage("Save a snapshot", save_snapshot(&repository, &endpoint)).await?;
    log.run_stage(
        "Verify the stored snapshot",
        verify_snapshot(&repository, &manifest, &identities),
    )
    .await?;

    log.run_stage("Stop etcd and delete its data directory", destroy_cluster(setup, cluster))
        .await?;
    let urls = free_urls(MEMBER_NAMES.len())?;
    let receipt = log
        .run_stage(
            "Restore into a NEW three-member cluster",
            restore_cluster(setup, &repository, &manifest, &identities, &urls),
        )
        .await?;
    let cluster =
        log.run_stage("Start the three members", start_restored_cluster(setup, &urls)).await?;
    let identical = log
        .run_stage(
            "Compare each member with the original",
            compare_with_original(&cluster, original, &receipt),
        )
        .await?;
    log.run_stage("Write to the new cluster", check_write_succeeds(&cluster, original.revision))
        .await?;

    cluster.stop().await?;
    Ok(DemoReport {
        etcd_version: setup.etcd_binary.version().to_string(),
        stages: log.into_stages(),
        identical,
    })
}

/// Starts the single-member cluster to back up, and returns it with its endpoint.
async fn start_original_cluster(setup: &DemoSetup) -> Result<((LocalCluster, String), String)> {
    let members = [MemberSpec::new("lost", setup.root_dir.join("lost"))];
    let cluster =
        LocalCluster::start(&setup.etcd_binary, &members, &ClusterOptions::default()).await?;
    let endpoint = cluster.endpoints().into_iter().next().context("the cluster has no endpoint")?;
    let outcome = format!("version {} at {endpoint}", setup.etcd_binary.version());
    Ok(((cluster, endpoint), outcome))
}

/// Writes `count` objects, then updates and deletes some of them to create a revision history.
async fn write_sample_objects(endpoint: &str, count: u32) -> Result<(KeyspaceSummary, String)> {
    const KEYS_PER_TXN: u32 = 100;

    let client = Client::connect(&ConnectOptions::new(endpoint)).await?;
    let writer = client.writer();
    for first in (0..count).step_by(KEYS_PER_TXN as usize) {
        let last = first.saturating_add(KEYS_PER_TXN).min(count);
        writer.txn_put((first..last).map(generate_kubernetes_object), 0).await?;
    }

    let lease = writer.lease_grant(3600).await?;
    for index in 0..50 {
        writer.put(generate_kubernetes_object(index).0, "updated", lease).await?;
        writer.delete_range(generate_kubernetes_object(index + 50).0, "").await?;
    }

    let summary = query_keyspace_summary(&client, None).await?;
    Ok((
        summary,
        format!(
            "revision {}, {} live keys, HashKV {}",
            summary.revision, summary.key_count, summary.hash
        ),
    ))
}

/// Queries the key count and HashKV at `revision`, or at the current revision for `None`.
async fn query_keyspace_summary(
    client: &Client,
    revision: Option<Revision>,
) -> Result<KeyspaceSummary> {
    let revision = match revision {
        Some(revision) => revision,
        None => client.current_revision().await?,
    };

    let count_all_keys = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        revision: revision.0,
        count_only: true,
        ..RangeRequest::default()
    };

    let key_count = client.range(count_all_keys).await?.count;
    let hash = client.hash_kv(Some(revision)).await?.hash;
    Ok(KeyspaceSummary { revision, hash, key_count })
}

/// Generates a key pair and creates a repository that is encrypted to it.
async fn create_repository(setup: &DemoSetup) -> Result<((Repository, Identities), String)> {
    let pair = keys::generate();
    let info = context::new_repository_info(vec![pair.recipient.clone()], false)?;
    let location = Location::directory(setup.root_dir.join("repository"));
    let repository = Repository::init(&location, &StoreOptions::default(), info).await?;
    let identities = Identities::parse(&pair.identity_file, "the demo's decryption key")?;
    Ok((
        (repository, identities),
        format!("encrypted to {}…", pair.recipient.get(..16).unwrap_or_default()),
    ))
}

async fn save_snapshot(repository: &Repository, endpoint: &str) -> Result<(Manifest, String)> {
    let request = SaveRequest {
        cluster: ClusterName::default(),
        endpoints: vec![ConnectOptions::new(endpoint)],
        max_lag: 0,
        stall_timeout: Duration::from_secs(30),
        seal: SealOptions::new(repository.default_recipients()?),
        signing_key: None,
        nonce: u32::from_le_bytes(context::random_bytes()?),
        tool_version: context::VERSION.to_owned(),
        files: FileSelection::default(),
        trigger: None,
        pace: None,
        agreement: AgreementPolicy::new(&AgreementConfig::default(), true),
    };
    let saved =
        save::save(repository, request, None, &context::now, &no_progress(), &AlwaysCommit).await?;
    let saved = saved.into_iter().next().context("no snapshot was saved")?;

    let image = &saved.manifest.image;
    let outcome =
        format!("{} stored as {}", format_bytes(image.plain_size), format_bytes(image.stored_size));
    Ok((saved.manifest, outcome))
}

fn no_progress() -> Arc<dyn Progress> {
    Arc::new(NoProgress)
}

/// Verifies the checksums and the database structure of the stored snapshot.
async fn verify_snapshot(
    repository: &Repository,
    manifest: &Manifest,
    identities: &Identities,
) -> Result<((), String)> {
    repository.verify_object(&manifest.image, &NoProgress).await?;
    let image = repository.open_image(&manifest.image, identities).await?;
    let random = image.random();
    let findings =
        context::run_blocking(move || check::structure(random, 1, &NoProgress)).await??.findings;

    if !findings.is_empty() {
        let message = format!("the snapshot is damaged: {findings:?}");
        return Err(Failure::from_message(message));
    }
    Ok(((), "checksums match, database structure is intact".to_owned()))
}

/// Stops the original cluster and deletes its data directory.
async fn destroy_cluster(setup: &DemoSetup, cluster: LocalCluster) -> Result<((), String)> {
    cluster.stop().await?;
    std::fs::remove_dir_all(setup.root_dir.join("lost"))?;
    Ok(((), "only the repository is left".to_owned()))
}

/// Restores the snapshot into the data directories of three members with the peer URLs `urls`.
async fn restore_cluster(
    setup: &DemoSetup,
    repository: &Repository,
    manifest: &Manifest,
    identities: &Identities,
    urls: &[String],
) -> Result<(RestoreReceipt, String)> {
    let opened = operation::open_image(repository, manifest, identities).await?;
    let peers: Vec<_> =
        MEMBER_NAMES.iter().zip(urls).map(|(name, url)| format!("{name}={url}")).collect();

    let mut options = RestoreOptions::new(
        format!("etcdr restore {}", manifest.id),
        InitialCluster::parse(&peers.join(","))?,
        format!("etcdr-demo-{}", context::random_hex::<8>()?),
        MEMBER_NAMES.iter().map(|name| restore_target(&setup.root_dir, name)).collect(),
        context::now(),
    );
    // The revision is not bumped, so that the hashes can be compared. In a real recovery, keep the
    // default, which bumps it.
    options.bump = Bump::None;

    let planned = opened.plan(options)?;
    let never_raised = StopFlag::default();
    let receipt = planned.carry_out(Arc::new(context::now), no_progress(), &never_raised).await?;
    let outcome = format!("new cluster ID {}", receipt.plan.cluster_id);
    Ok((receipt, outcome))
}

fn restore_target(root: &Path, name: &str) -> Target {
    Target { name: name.to_owned(), data_dir: root.join(name), wal_dir: None, advertise: None }
}

async fn start_restored_cluster(
    setup: &DemoSetup,
    urls: &[String],
) -> Result<(LocalCluster, String)> {
    let members: Vec<_> = MEMBER_NAMES
        .iter()
        .zip(urls)
        .map(|(name, url)| {
            let mut member = MemberSpec::new(*name, setup.root_dir.join(name));
            member.peer_url = Some(url.clone());
            member
        })
        .collect();
    let cluster =
        LocalCluster::start(&setup.etcd_binary, &members, &ClusterOptions::default()).await?;
    Ok((cluster, "three voting members, leader elected".to_owned()))
}

/// Checks that the receipt and every restored member match the `original` cluster.
async fn compare_with_original(
    cluster: &LocalCluster,
    original: KeyspaceSummary,
    receipt: &RestoreReceipt,
) -> Result<(bool, String)> {
    let mut identical = receipt.hash_kv.hash == original.hash;
    for index in 0..MEMBER_NAMES.len() {
        let client = cluster.client(index).await?;
        identical &= query_keyspace_summary(&client, Some(original.revision)).await? == original;
        identical &= client.member_list(true).await?.len() == MEMBER_NAMES.len();
    }
    let outcome = format!(
        "revision {}, {} live keys, HashKV {}: {}",
        original.revision,
        original.key_count,
        original.hash,
        if identical { "identical on all three" } else { "DIFFERENT" }
    );
    Ok((identical, outcome))
}

/// Checks that the restored cluster accepts a write and assigns it a higher revision.
async fn check_write_succeeds(
    cluster: &LocalCluster,
    original_revision: Revision,
) -> Result<((), String)> {
    let revision = cluster.client(0).await?.writer().put("/etcdr/demo", "alive", 0).await?;
    if revision <= original_revision {
        let message = format!(
            "the write was assigned revision {revision}, but its revision should be \
             higher than {original_revision}"
        );
        return Err(Failure::from_message(message));
    }
    Ok(((), format!("revision {revision}")))
}
