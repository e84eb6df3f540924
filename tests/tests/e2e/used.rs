//! Commands on a database that has been in use, whose pages are scattered over its file.

mod contents;
mod downloads;
mod extremes;
mod temporary_files;

use std::path::PathBuf;
use std::sync::LazyLock;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::downloads::StoredRepository;
use etcdr_tests::etcd::{Cluster, TestMember};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::memory_bucket::{self, MemoryBucket};
use etcdr_tests::source::process_dir;
use etcdr_tests::trees::{copy_tree, remove_tree};
use etcdr_tests::used::{
    self, Compression, KeyspaceState, Scatter, UsedDatabase, block_on, namespace_prefix,
};
use etcdr_tests::versions;

use crate::boot_restored;
use crate::stream::{
    archiving_agent, durable_revision, mark_point_in_time, wait_for_archive, wait_for_next_flush,
};

/// Far more than the six frames and four chunks of 4 MiB that a reader of snapshots caches.
const DATABASE_BYTES: usize = 60_000_000;
/// The namespace whose objects the last change deletes.
const DELETED_NAMESPACE: usize = 5;

/// The archive that all tests share, because it takes seconds to build.
static ARCHIVE: LazyLock<UsedArchive> = LazyLock::new(UsedArchive::build);

/// A snapshot of a used database and later changes, with the states that etcd itself reported.
struct UsedArchive {
    repository: StoredRepository,
    /// The directory with the decryption key and with the data of the killed member.
    dir: PathBuf,
    /// The size of the member's database after the last change.
    database_bytes: u64,
    /// The cost of reading the snapshot's leases in order.
    lease_scatter: Scatter,
    /// The state in the snapshot.
    latest: KeyspaceState,
    /// A point in time between the snapshot and the last change, as `@TIME`.
    time: String,
    at_time: KeyspaceState,
    /// The state before the last change.
    before_deletion: KeyspaceState,
    now: KeyspaceState,
}

impl UsedArchive {
    fn build() -> Self {
        let dir = process_dir().join("used");
        drop(remove_tree(&dir));
        let backup = BackupFixture::new();
        let mut cluster = Cluster::new(versions::newest(), 1, &dir);
        std::fs::copy(backup.path("keys/identity.txt"), dir.join("identity.txt")).unwrap();

        let client = block_on(used::connect(cluster.endpoint()));
        let bytes = scaled(DATABASE_BYTES) as u64;
        let mut used = block_on(UsedDatabase::create(&client, 1, bytes, Compression::None));
        used::assert_scattered(&database_path(&cluster));
        let lease_scatter = Scatter::measure(&database_path(&cluster), "lease");
        let latest = KeyspaceState::read(&cluster);
        let mut agents = start_agent(&backup, &cluster);

        block_on(used.run_for(&client, 30));
        wait_for_archive(&cluster, &agents);
        block_on(used.compact(&client));
        wait_for_next_flush(&agents[0]);
        block_on(used.run_for(&client, 30));
        wait_for_archive(&cluster, &agents);
        let at_time = KeyspaceState::read(&cluster);
        let time = mark_point_in_time();

        block_on(used.run_for(&client, 30));
        let before_deletion = KeyspaceState::read(&cluster);
        cluster.ctl(&["del", "--prefix", &namespace_prefix(DELETED_NAMESPACE)]);
        wait_for_archive(&cluster, &agents);
        let now = KeyspaceState::read(&cluster);
        let database_bytes = block_on(client.status()).unwrap().db_size;
        agents[0].kill();
        cluster.kill();

        let repository = StoredRepository::read(&backup.object_path(""));
        Self {
            repository,
            dir,
            database_bytes,
            lease_scatter,
            latest,
            time,
            at_time,
            before_deletion,
            now,
        }
    }

    /// Returns the state at `latest`, `now` or [`Self::time`].
    fn state(&self, name: &str) -> &KeyspaceState {
        match name {
            "latest" => &self.latest,
            "now" => &self.now,
            _ => &self.at_time,
        }
    }

    /// Starts a bucket with a copy of the repository, and returns a fixture that reads from it.
    fn serve(&self) -> (BackupFixture, MemoryBucket) {
        let mut backup = BackupFixture::without_repository();
        backup.set_env("ETCDR_IDENTITY", self.dir.join("identity.txt").to_str().unwrap());
        backup.set_env("ETCD_BIN_DIR", versions::newest().dir.to_str().unwrap());
        let bucket = use_bucket(&mut backup, &self.repository);
        (backup, bucket)
    }

    /// Copies the data directory of the killed member into the directory of `backup`.
    fn copy_data_dir(&self, backup: &BackupFixture) -> PathBuf {
        copy_tree(self.dir.join("m0.etcd"), backup.dir().join("live"))
    }

    /// Starts a copy of the killed member, and points the commands of `backup` at it.
    fn restart_member(&self, backup: &mut BackupFixture) -> Cluster {
        let member = TestMember::new("m0", self.copy_data_dir(backup));
        let cluster = boot_restored(versions::newest(), vec![member]);
        backup.use_cluster(&cluster);
        cluster
    }
}

/// Applies `ETCDR_TEST_SCALE`, which is a percentage, to a size or a count.
fn scaled(amount: usize) -> usize {
    let percent = std::env::var("ETCDR_TEST_SCALE").map_or(100, |text| text.parse().unwrap());
    amount * percent / 100
}

fn database_path(cluster: &Cluster) -> PathBuf {
    cluster.members[0].data_dir.join("member/snap/db")
}

/// Starts an agent, and waits until it has stored its base snapshot.
fn start_agent(backup: &BackupFixture, cluster: &Cluster) -> [Agent; 1] {
    let mut agent = archiving_agent(backup, "one", cluster.endpoint());
    agent.config["agent"]["takeover"] = "60s".into();
    agent.write_config();
    agent.start(backup);
    wait_until("a base snapshot", || durable_revision(&agent).is_some(), || agent.log());
    [agent]
}

/// Starts a bucket with a copy of `repository`, and points the commands of `backup` at it.
fn use_bucket(backup: &mut BackupFixture, repository: &StoredRepository) -> MemoryBucket {
    let bucket = repository.serve();
    backup.set_env("ETCDR_REPOSITORY", memory_bucket::URL);
    bucket.env().iter().for_each(|(name, value)| backup.set_env(name, value));
    bucket
}
