//! Serves a copy of the scene's repository over S3, and records which objects are requested.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::quirks::RejectionRule;
use etcdr_tests::s3::{BUCKET, S3Server};

pub(super) struct Bucket {
    server: S3Server,
    /// The object keys, which are also the paths within the scene.
    requested: Arc<Mutex<BTreeSet<PathBuf>>>,
}

impl Bucket {
    pub(super) fn start() -> Self {
        let requested = Arc::<Mutex<BTreeSet<_>>>::default();
        let log = Arc::clone(&requested);
        let record = move |_: &_, path: &str| {
            let key = path.strip_prefix(&format!("/{BUCKET}/"));
            log.lock().unwrap().extend(key.map(PathBuf::from));
            None
        };
        Self { server: S3Server::start_with(Arc::new(record), None), requested }
    }

    /// Fills the bucket from `repository`, and makes `client` use it.
    pub(super) fn serve(&self, repository: &Path, client: &mut Command) {
        let mut copy = command("sh");
        copy.args(["-ec", r#"rm -rf repository; cp -a "$0" ."#]).arg(repository);
        run_to_exit(copy.current_dir(self.server.bucket_dir()), &[]).assert_ok();

        client.envs(self.server.env(&self.server.address));
        client.env("AWS_EC2_METADATA_DISABLED", "true");
        client.env("ETCDR_REPOSITORY", format!("s3://{BUCKET}/repository"));
    }

    /// Denies the requests for an object, or the listings of a prefix.
    pub(super) fn deny(&self, key: &str, is_prefix: bool) {
        let text = if is_prefix { key.replace('/', "%2F") } else { key.to_owned() };
        self.server.quirks.set_rejection(Some(RejectionRule {
            method: None,
            uri_contains: text.leak(),
            status: 403,
            code: "AccessDenied",
            extra_xml: "",
        }));
    }

    /// Makes listings silently end before an object.
    pub(super) fn end_listings_before(&self, key: &str) {
        *self.server.quirks.listings_end_before.lock().unwrap() = Some(key.to_owned());
        self.server.quirks.shortened_listings.store(0, Ordering::Relaxed);
    }

    pub(super) fn has_shortened_a_listing(&self) -> bool {
        self.server.quirks.shortened_listings.load(Ordering::Relaxed) > 0
    }

    pub(super) fn allow_all(&self) {
        self.server.quirks.set_rejection(None);
        *self.server.quirks.listings_end_before.lock().unwrap() = None;
    }

    /// Runs `client` on a copy of `repository` in a versioned bucket.
    pub(super) fn run_versioned(&self, repository: &Path, client: &mut Command) {
        self.serve(repository, client);
        *self.server.quirks.version_id.lock().unwrap() = "1";
        run_to_exit(client, &[]).assert_ok();
        *self.server.quirks.version_id.lock().unwrap() = "";
    }

    /// Returns the directory with the bucket's copy of the repository.
    pub(super) fn repository_dir(&self) -> PathBuf {
        self.server.bucket_dir().join("repository")
    }

    /// Returns the objects that were requested since the last call, and the prefixes of those that
    /// only a listing finds.
    pub(super) fn take_requested(&self) -> Vec<PathBuf> {
        let keys = std::mem::take(&mut *self.requested.lock().unwrap());
        let is_listed =
            |prefix: &&Path| prefix.iter().any(|it| it == "manifests" || it == "deltas");
        let prefixes = keys.iter().filter_map(|key| key.parent()).filter(is_listed);
        prefixes.map(Path::to_owned).chain(keys.iter().cloned()).collect()
    }
}
