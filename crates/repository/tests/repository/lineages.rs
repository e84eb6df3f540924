//! Tests of snapshot name resolution, manifest chains and cluster changes.
//!
//! The cases include two etcd clusters under one cluster name, wrong clocks and imported snapshots.

use std::sync::Arc;

use bytes::Bytes;
use chrono::{DateTime, Duration, Utc};
use etcdr_repository::{
    Chain, Clusters, Committed, Error, Location, RecentSnapshots, Repository, SealOptions,
    Succession, layout,
};
use etcdr_schemas::manifest::{ImageKind, Manifest};
use etcdr_schemas::repository::{FORMAT, RepositoryInfo};
use etcdr_schemas::{
    ClusterId, ClusterName, Diagnose as _, ExitCode, Revision, Sha256Digest, SnapshotId,
};
use object_store::ObjectStoreExt as _;
use object_store::memory::InMemory;

use crate::support::{compressible_bytes, test_manifest};

/// A snapshot to create. The first field is its time in minutes relative to now, and the second is
/// its etcd cluster ID.
#[derive(Debug, Clone, Copy)]
enum SnapshotSpec {
    /// A snapshot saved by etcdr.
    Saved(i64, u64),
    /// An imported snapshot with a known cluster ID and a known time.
    Imported(i64, u64),
    /// An imported snapshot with an unknown cluster ID and time. The field is the time of the
    /// import.
    Undated(i64),
}

/// An in-memory repository and the IDs of its snapshots in creation order.
struct Fixture {
    repository: Repository,
    store: Arc<InMemory>,
    now: DateTime<Utc>,
    count: u32,
    ids: Vec<SnapshotId>,
}

impl Fixture {
    async fn new() -> Self {
        #[expect(clippy::disallowed_methods, reason = "the store's clock is the real one")]
        let now = Utc::now();

        let info = RepositoryInfo {
            format: FORMAT,
            repository_id: "0".repeat(32),
            created_at: now,
            recipients: Vec::new(),
            unencrypted: true,
            conditional_writes: None,
            extra: serde_json::Map::new(),
        };

        let store = Arc::new(InMemory::new());
        let location = Location::memory();
        let created = Repository::init_on(
            store.clone(),
            &location,
            crate::support::test_retry_policy(),
            info,
        );
        Self { repository: created.await.unwrap(), store, now, count: 0, ids: Vec::new() }
    }

    async fn with_snapshots(specs: &[SnapshotSpec]) -> Self {
        let mut fixture = Self::new().await;
        for spec in specs {
            fixture.add_snapshot(*spec).await;
        }
        fixture
    }

    async fn add_snapshot(&mut self, spec: SnapshotSpec) -> Committed {
        let (minutes, cluster, imported) = match spec {
            SnapshotSpec::Saved(minutes, cluster) => (minutes, Some(cluster), false),
            SnapshotSpec::Imported(minutes, cluster) => (minutes, Some(cluster), true),
            SnapshotSpec::Undated(minutes) => (minutes, None, true),
        };

        self.count += 1;
        let time = self.now + Duration::minutes(minutes);
        let id = SnapshotId::new(time, Revision(1_000 + i64::from(self.count)), self.count);

        let name = ClusterName::default();
        let data = compressible_bytes(1_000);
        let seal_options = SealOptions::new(None);
        let started = self.repository.begin_image(&name, seal_options, time, self.count, (), 0);
        let mut upload = started.await.unwrap();
        upload.write(Bytes::from(data.clone())).await.unwrap();
        let (staged, ()) = upload.finish().await.unwrap();
        let stored = self.repository.publish_image(staged, &id).await.unwrap();
        let verified = self.repository.read_back(&stored).await.unwrap();
        let image = verified.describe(Sha256Digest::of(&data));

        let manifest = Manifest {
            kind: if imported { ImageKind::Imported } else { ImageKind::Full },
            cluster_id: cluster.map(ClusterId),
            taken_at: matches!(spec, SnapshotSpec::Imported(..)).then_some(id.time()),
            ..test_manifest(&id, &data, image)
        };
        self.ids.push(id);
        self.repository.commit(manifest, None).await.unwrap()
    }

    /// Resolves a snapshot name and returns the snapshot's index in creation order.
    async fn resolve_index(&self, name: &str) -> Result<usize, Error> {
        let cluster = ClusterName::default();
        let resolved = self.repository.resolve(&cluster, &name.parse()?, self.now).await?;
        Ok(self.ids.iter().position(|id| *id == resolved).unwrap())
    }

    /// Returns the snapshot name `@TIME` for the time `minutes` minutes from now.
    fn time_name(&self, minutes: i64) -> String {
        let time = self.now + Duration::minutes(minutes);
        format!("@{}", time.format("%Y-%m-%dT%H:%M:%SZ"))
    }

    /// Returns the chain status of every snapshot, in creation order.
    async fn chains(&self) -> Vec<Chain> {
        let (loaded, _) = self.repository.manifests(&ClusterName::default(), &self.ids).await;
        let mut chains = Vec::new();
        for manifest in &loaded {
            chains.push(self.repository.chain(manifest).await.unwrap());
        }
        chains
    }
}

const MINUTES_PER_DAY: i64 = 24 * 60;

#[tokio::test]
async fn latest_is_the_newest_plausibly_dated_snapshot_of_the_current_cluster() {
    use SnapshotSpec::{Imported, Saved, Undated};
    let cases: [(&str, &[SnapshotSpec], &str, usize); 14] = [
        ("the newest", &[Saved(-20, 7), Saved(-10, 7)], "latest", 1),
        ("the one before", &[Saved(-20, 7), Saved(-10, 7)], "latest~1", 0),
        ("not one from the future", &[Saved(30 * MINUTES_PER_DAY, 7), Saved(-10, 7)], "latest", 1),
        (
            "those from the future come last",
            &[Saved(30 * MINUTES_PER_DAY, 7), Saved(-20, 7), Saved(-10, 7)],
            "latest~2",
            0,
        ),
        (
            "one from the future when there is no other",
            &[Saved(30 * MINUTES_PER_DAY, 7)],
            "latest",
            0,
        ),
        ("not a file of another cluster", &[Saved(-10, 7), Imported(-5, 8)], "latest", 0),
        ("a newer file of this cluster", &[Saved(-10, 7), Imported(-5, 7)], "latest", 1),
        (
            "not an old file that was imported now",
            &[Saved(-10, 7), Imported(-MINUTES_PER_DAY, 7)],
            "latest",
            0,
        ),
        ("not a file without a time", &[Saved(-10, 7), Undated(-1)], "latest", 0),
        ("a file without a time when there is no other", &[Undated(-2), Undated(-1)], "latest", 1),
        (
            "the newest file when there is nothing else",
            &[Imported(-9, 7), Imported(-5, 7)],
            "latest",
            1,
        ),
        ("after a restore", &[Saved(-20, 7), Saved(-10, 8)], "latest", 1),
        ("before the restore", &[Saved(-20, 7), Saved(-10, 8)], "latest@7", 0),
        ("one that was named", &[Saved(-30, 7), Saved(-20, 8), Saved(-10, 7)], "latest~1@7", 0),
    ];
    for (description, specs, name, expected) in cases {
        let fixture = Fixture::with_snapshots(specs).await;
        assert_eq!(fixture.resolve_index(name).await.unwrap(), expected, "{description}");
    }

    let many: Vec<_> = (0..70).map(|n| Saved(n - 100, 7)).collect();
    let fixture = Fixture::with_snapshots(&many).await;
    assert_eq!(fixture.resolve_index("latest~69").await.unwrap(), 0, "beyond the window");
    assert!(matches!(fixture.resolve_index("latest~70").await, Err(Error::UnknownSnapshot { .. })));
}

#[tokio::test]
async fn times_and_revisions_resolve_to_the_last_snapshot_at_or_before_them() {
    use SnapshotSpec::{Imported, Saved};
    let specs = [
        Saved(-40, 7),
        Imported(-30, 9),
        Saved(-20, 7),
        Saved(30 * MINUTES_PER_DAY, 8),
        Saved(-5, 8),
    ];
    let fixture = Fixture::with_snapshots(&specs).await;
    let cases = [
        (fixture.time_name(-25), 0),
        (fixture.time_name(-20), 2),
        (fixture.time_name(-1), 4),
        (fixture.time_name(60 * MINUTES_PER_DAY), 4),
        (format!("{}@9", fixture.time_name(-1)), 1),
        (format!("{}@7", fixture.time_name(-1)), 2),
        ("@r1001".to_owned(), 0),
        ("@r1002".to_owned(), 0),
        ("@r1002@9".to_owned(), 1),
        ("@r9999".to_owned(), 4),
    ];
    for (name, expected) in cases {
        assert_eq!(fixture.resolve_index(&name).await.unwrap(), expected, "{name}");
    }

    let full_id = fixture.ids[1].to_string();
    assert_eq!(fixture.resolve_index(&full_id).await.unwrap(), 1);

    for name in
        [fixture.time_name(-41), "@r9".to_owned(), "latest@dead".to_owned(), "20991122".to_owned()]
    {
        let error = fixture.resolve_index(&name).await.unwrap_err();
        assert!(matches!(&error, Error::UnknownSnapshot { nearest, .. } if !nearest.is_empty()));
    }

    let year = &full_id[..4];
    let Err(Error::AmbiguousSnapshot { count, .. }) = fixture.resolve_index(year).await else {
        panic!()
    };
    assert!(count > 1);
}

#[tokio::test]
async fn two_active_clusters_make_names_ambiguous_without_a_cluster_id() {
    use SnapshotSpec::{Imported, Saved};
    let mut fixture = Fixture::with_snapshots(&[Saved(-40, 7), Saved(-30, 8), Saved(-20, 7)]).await;
    for name in ["latest", "latest~1", "@r9999", &fixture.time_name(-1)] {
        let error = fixture.resolve_index(name).await.unwrap_err();
        assert_eq!(error.exit_code(), ExitCode::NotCovered, "{name}: {error}");
        let text = error.to_string();
        for id in [&fixture.ids[1], &fixture.ids[2]] {
            assert!(text.contains(&id.to_string()), "{text}");
        }
        assert!(text.contains("the cluster name default is used by two etcd clusters"), "{text}");
    }

    assert_eq!(fixture.resolve_index("latest@7").await.unwrap(), 2);
    assert_eq!(fixture.resolve_index("latest@8").await.unwrap(), 1);
    assert_eq!(fixture.resolve_index(&fixture.ids[1].to_string()).await.unwrap(), 1);

    // An imported snapshot does not count as an active cluster.
    let with_import =
        Fixture::with_snapshots(&[Saved(-40, 7), Imported(-30, 8), Saved(-20, 7)]).await;
    assert_eq!(with_import.resolve_index("latest").await.unwrap(), 2);

    // The ambiguity ends once one cluster has saved no snapshots for a long time.
    for minute in 0..40 {
        fixture.add_snapshot(Saved(minute - 19, 7)).await;
    }
    fixture.now += Duration::minutes(30);
    assert!(fixture.resolve_index("latest").await.is_ok());
}

#[tokio::test]
async fn each_cluster_has_its_own_chain_that_excludes_imports() {
    use SnapshotSpec::{Imported, Saved, Undated};
    let specs = [
        Saved(-90, 7),
        Saved(-80, 7),
        Saved(30 * MINUTES_PER_DAY, 7),
        Saved(-70, 8),
        Imported(-30 * MINUTES_PER_DAY, 7),
        Saved(-60, 7),
        Undated(-55),
        Saved(-50, 8),
        Saved(-40, 7),
    ];
    let fixture = Fixture::with_snapshots(&specs).await;
    let follows = |index: usize| Chain::Follows(fixture.ids[index]);
    let expected = [
        Chain::First,
        follows(0),
        follows(1),
        Chain::First,
        Chain::First,
        follows(1),
        Chain::First,
        follows(3),
        follows(5),
    ];
    assert_eq!(fixture.chains().await, expected);
}

#[tokio::test]
async fn cluster_switch_is_reported_once_and_interleaving_on_every_save() {
    use SnapshotSpec::{Imported, Saved};
    let mut fixture = Fixture::new().await;
    let interleaving = || Succession::Interleaved { clusters: [7, 8].map(ClusterId).into() };
    let steps = [
        (Saved(-90, 7), Succession::Same),
        (Saved(-80, 7), Succession::Same),
        (Imported(-75, 9), Succession::Same),
        (Saved(-70, 8), Succession::Switched { from: ClusterId(7) }),
        (Saved(-60, 8), Succession::Same),
        (Saved(-50, 7), interleaving()),
        (Saved(-40, 7), interleaving()),
        (Saved(-30, 8), interleaving()),
    ];
    for (spec, expected) in steps {
        assert_eq!(fixture.add_snapshot(spec).await.succession, expected, "{spec:?}");
    }

    let name = ClusterName::default();
    let listing = fixture.repository.list(&name).await.unwrap();
    let mut recent = RecentSnapshots::new(&fixture.repository, &name, &listing, fixture.now);
    recent.load_next_window().await.unwrap();
    let interleaved = [7, 8].map(ClusterId).into();
    assert_eq!(recent.clusters(), Clusters { current: Some(ClusterId(8)), interleaved });
}

#[tokio::test]
async fn unknown_cluster_error_lists_the_existing_clusters() {
    let fixture = Fixture::with_snapshots(&[SnapshotSpec::Saved(-10, 7)]).await;
    let typo: ClusterName = "prdo".parse().unwrap();
    let name = "latest".parse().unwrap();
    let error = fixture.repository.resolve(&typo, &name, fixture.now).await.unwrap_err();
    assert_eq!(error.exit_code(), ExitCode::NotCovered);
    assert!(error.to_string().contains("default"), "{error}");

    let empty = Fixture::new().await;
    let error = empty.resolve_index("latest").await.unwrap_err();
    assert!(matches!(error, Error::UnknownSnapshot { .. }), "nothing was saved yet: {error}");
}

#[tokio::test]
async fn latest_does_not_skip_an_unusable_manifest() {
    let fixture =
        Fixture::with_snapshots(&[SnapshotSpec::Saved(-20, 7), SnapshotSpec::Saved(-10, 7)]).await;
    let key = layout::manifest(&ClusterName::default(), &fixture.ids[1]);
    fixture.store.put(&key, "{}".into()).await.unwrap();
    // Silently falling back to the older snapshot would restore different data than requested.
    assert_eq!(fixture.resolve_index("latest").await.unwrap(), 1);
    assert_eq!(fixture.resolve_index("latest~1").await.unwrap(), 0);
}
