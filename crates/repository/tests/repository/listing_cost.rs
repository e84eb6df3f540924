//! Tests the number of requests needed to list many snapshots, with and without the manifest cache.

use std::path::Path;

use etcdr_repository::{
    Inventory, ListingScope, Location, PublicKey, Repository, SigningKey, layout, sign,
};
use etcdr_schemas::{ClusterName, SnapshotId};

use crate::support::s3::S3Server;
use crate::support::{
    AgeKeys, compressible_bytes, id_at_hour, save, test_repository_info, test_seal_options,
};

/// Returns the number of snapshots to create. Set `ETCDR_LIST_SNAPSHOTS=10000` for a larger run.
fn snapshot_count() -> u32 {
    let configured = std::env::var("ETCDR_LIST_SNAPSHOTS").ok();
    configured.and_then(|number| number.parse().ok()).unwrap_or(300)
}

/// Reads all manifests. Returns the numbers of list, get and head requests and of usable manifests.
async fn count_requests(
    server: &S3Server,
    repository: &Repository,
) -> (usize, usize, usize, usize) {
    server.interceptor.take_request_counts();
    let inventory = Inventory::read(
        repository,
        &ClusterName::default(),
        ListingScope::WithoutArchive,
        |_, _| (),
    )
    .await
    .unwrap();

    let counts = server.interceptor.take_request_counts();
    let count_for = |name: &str| counts.get(name).copied().unwrap_or_default();
    let usable = inventory.entries.values().filter(|entry| entry.trusted).count();
    (count_for("ListObjectsV2"), count_for("GetObject"), count_for("HeadObject"), usable)
}

/// Writes signed copies of a manifest under new IDs directly into the bucket's directory.
fn write_manifest_copies(
    bucket: &Path,
    template_id: &SnapshotId,
    secret: &str,
    numbers: std::ops::Range<u32>,
) {
    let secret = minisign::SecretKeyBox::from_string(secret).unwrap();
    let secret = secret.into_unencrypted_secret_key().unwrap();
    let cluster = ClusterName::default();
    let file_path = |key: &object_store::path::Path| bucket.join("p").join(key.as_ref());
    let template =
        std::fs::read_to_string(file_path(&layout::manifest(&cluster, template_id))).unwrap();

    for n in numbers {
        let copy_id = SnapshotId::new(template_id.time(), template_id.revision(), 0x1000_0000 + n);
        let json = template.replace(&template_id.to_string(), &copy_id.to_string());
        let signature =
            minisign::sign(None, &secret, json.as_bytes(), Some("a test"), None).unwrap();
        std::fs::write(file_path(&layout::manifest(&cluster, &copy_id)), json).unwrap();
        std::fs::write(file_path(&layout::signature(&cluster, &copy_id)), signature.into_string())
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_listing_fetches_only_list_pages_and_new_objects() {
    let server = S3Server::start().await;
    let keys = AgeKeys::new();
    let count = snapshot_count();
    let pair = sign::generate().unwrap();
    let signer = SigningKey::parse(&pair.secret_file, "s").unwrap();
    let public = PublicKey::parse(&pair.public_file, "p").unwrap();
    let location: Location = "s3://bucket/p".parse().unwrap();

    let plain =
        Repository::init(&location, &server.options(), test_repository_info(&keys)).await.unwrap();
    save(&plain, 1, &compressible_bytes(50_000), test_seal_options(&keys), Some(&signer))
        .await
        .unwrap();
    write_manifest_copies(&server.bucket_dir(), &id_at_hour(1), &pair.secret_file, 0..count);
    let total = usize::try_from(count).unwrap() + 1;

    let cache_dir = tempfile::tempdir().unwrap();
    let cached = plain.clone().with_cache(cache_dir.path());
    // Without a public key, each manifest is fetched once and no signatures are fetched.
    let (lists, gets, heads, usable) = count_requests(&server, &cached).await;
    assert_eq!((gets, heads, usable), (total, 0, total));
    assert!(lists <= total / 300 + 2, "{lists} pages");
    assert_eq!(count_requests(&server, &cached).await, (lists, 0, 0, total));

    // With a public key, each signature is also fetched once.
    let strict = cached.clone().with_public_key(public.clone());
    assert_eq!(count_requests(&server, &strict).await, (lists, total, 0, total));
    assert_eq!(count_requests(&server, &strict).await, (lists, 0, 0, total));

    // Another process that uses the same cache directory fetches nothing.
    let reopened = Repository::open(&location, &server.options()).await.unwrap();
    let reopened = reopened.with_public_key(public.clone()).with_cache(cache_dir.path());
    assert_eq!(count_requests(&server, &reopened).await, (lists, 0, 0, total));

    // Without the cache, every manifest and signature is fetched.
    let uncached = plain.clone().with_public_key(public);
    assert_eq!(count_requests(&server, &uncached).await, (lists, 2 * total, 0, total));

    // Only new objects are fetched.
    write_manifest_copies(
        &server.bucket_dir(),
        &id_at_hour(1),
        &pair.secret_file,
        count..count + 5,
    );
    let (_, gets, _, usable) = count_requests(&server, &reopened).await;
    assert_eq!((gets, usable), (10, total + 5));

    // Objects whose cache files are corrupt are fetched again.
    let cache_files = list_files(cache_dir.path());
    assert!(cache_files.len() >= 2 * total, "{} files", cache_files.len());
    for file in cache_files.iter().take(7) {
        std::fs::write(file, "broken").unwrap();
    }
    let (_, gets, _, usable) = count_requests(&server, &reopened).await;
    assert_eq!((gets, usable), (7, total + 5));

    // With a different public key, none of the cached manifests is trusted.
    let wrong_key = PublicKey::parse(&sign::generate().unwrap().public_file, "p").unwrap();
    let (_, gets, _, usable) = count_requests(&server, &reopened.with_public_key(wrong_key)).await;
    assert_eq!((gets, usable), (0, 0));
}

/// Returns all files under `root`, recursively.
fn list_files(root: &Path) -> Vec<std::path::PathBuf> {
    let entries = root.read_dir().unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { list_files(&path) } else { vec![path] }).collect()
}
