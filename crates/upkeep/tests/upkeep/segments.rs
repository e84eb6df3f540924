//! Tests that segments of any size can be read back, and are trusted only in the repository that
//! they were written to or deliberately copied to.
//!
//! The replay tests copy raw objects into another repository that has the same cluster name, etcd
//! cluster ID and keys.

use std::sync::Arc;

use etcdr_repository::{
    Error, Location, PackedBlocks, PublicKey, Recipients, Repository, SealedSegment, SigningKey,
    TransferError, sign,
};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::segment::{Decoder, EncodedSegment, Encoder, deletion};
use etcdr_schemas::ledger::LedgerChanges;
use etcdr_schemas::recovery::{RECOVERY_FORMAT, RecoveryPlan};
use etcdr_schemas::repository::{CopyRecord, RepositoryInfo};
use etcdr_schemas::stream::{
    MAX_CHANGES_BYTES, STREAM_FORMAT, SegmentBody, SegmentHeader, SegmentKind, SegmentWriter,
    TimelineId,
};
use etcdr_schemas::{
    ClusterId, ClusterName, Diagnose as _, ExitCode, MemberId, Revision, Sha256Digest, SnapshotId,
};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};

use crate::support::{
    AgeKeys, incompressible_bytes, list_object_keys, test_repository_info, test_retry_policy,
    time_at_hour,
};

const HISTORY: TimelineId = TimelineId { cluster_id: ClusterId(7), number: 0 };

/// Encodes a length-delimited protobuf field.
fn bytes_field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let mut out = vec![number << 3 | 2];
    let mut length = bytes.len();
    while length >= 0x80 {
        out.push(u8::try_from(length & 0x7f).unwrap() | 0x80);
        length >>= 7;
    }
    out.push(u8::try_from(length).unwrap());
    out.extend_from_slice(bytes);
    out
}

/// Encodes the `mvccpb.KeyValue` of a key that was put once, at revision `main`.
fn put(main: u8, key: &[u8], value: &[u8]) -> Vec<u8> {
    let numbers = [0x10, main, 0x18, main, 0x20, 1];
    [bytes_field(1, key), numbers.to_vec(), bytes_field(5, value)].concat()
}

/// Encodes an `mvccpb.KeyValue` of exactly `size` bytes.
fn put_with_size(main: u8, size: usize) -> Vec<u8> {
    let overhead = put(main, b"large", &vec![0; size]).len() - size;
    let message = put(main, b"large", &incompressible_bytes(size - overhead, main.into()));
    assert_eq!(message.len(), size);
    message
}

/// Encodes MVCC records starting at revision 9, either all in that revision or one per revision.
/// `side` contains the side records, such as leases.
fn encode(rows: &[Vec<u8>], one_revision: bool, side: &str) -> Result<EncodedSegment, String> {
    let mut encoder = Encoder::default();
    for (number, message) in rows.iter().enumerate() {
        let number = i64::try_from(number).unwrap();
        let (main, sub) = if one_revision { (9, number) } else { (9 + number, 0) };
        let tombstone = KeyValue::parse(message).unwrap().mod_revision == Revision(0);
        let row_key = RowKey { main: Revision(main), sub, tombstone };
        encoder.row(row_key, message).map_err(|error| error.to_string())?;
    }
    Ok(encoder.finish(&[], side.as_bytes()))
}

fn header(repository_id: Option<&str>, last: i64, encoded: &EncodedSegment) -> SegmentHeader {
    SegmentHeader {
        format: STREAM_FORMAT,
        kind: SegmentKind::Live,
        cluster: ClusterName::default(),
        timeline: HISTORY,
        repository_id: repository_id.map(str::to_owned),
        first: Revision(9),
        last: Revision(last),
        rows: encoded.rows,
        sum: encoded.sum.into(),
        from: time_at_hour(1),
        to: time_at_hour(1),
        until: None,
        late: false,
        writer: SegmentWriter {
            agent: "a".to_owned(),
            instance: "1".to_owned(),
            member: MemberId(1),
            server: "3.6.0".to_owned(),
        },
        body: SegmentBody {
            stored_size: 0,
            stored_sha256: Sha256Digest::of(b""),
            frames: 0,
            recipients: Vec::new(),
        },
        hash_kv: None,
        accounts: None,
        changed_accounts: None,
        secret: None,
        known_secret: None,
        begun: None,
        extra: serde_json::Map::new(),
    }
}

async fn repository(store: Arc<dyn ObjectStore>, keys: &AgeKeys, id: char) -> Repository {
    let info =
        RepositoryInfo { repository_id: id.to_string().repeat(32), ..test_repository_info(keys) };
    Repository::init_on(store, &Location::memory(), test_retry_policy(), info).await.unwrap()
}

#[tokio::test]
#[ignore = "extended: slow"]
async fn largest_changes_round_trip_through_a_segment() {
    let mib = |count: usize| count << 20;
    let many_deletions =
        || (0..400_000).map(|number| deletion(format!("/events/{number:030}").as_bytes()));
    let leases = "{\"at\":9,\"lease\":\"0123456789abcdef\",\"ttl\":3600}\n".repeat(400_000);
    // Earlier versions read blocks of up to 16 MiB, so only a larger change may produce a larger
    // block.
    let cases = [
        (
            "small ones before a large one",
            vec![put_with_size(9, mib(3)), put_with_size(10, mib(15))],
            false,
            "",
        ),
        ("a value of 16 MiB", vec![put(9, b"large", &incompressible_bytes(mib(16), 1))], false, ""),
        ("the largest change", vec![put_with_size(9, MAX_CHANGES_BYTES)], false, ""),
        (
            "a large key",
            vec![put(9, &incompressible_bytes(mib(17), 2), b"x"), put(10, b"a", b"")],
            false,
            "",
        ),
        ("a large transaction", (0..40).map(|_| put_with_size(9, mib(1))).collect(), true, ""),
        ("many deletions at once", many_deletions().collect(), true, ""),
        ("many leases", vec![put(9, b"a", b"")], false, leases.as_str()),
    ];

    let keys = AgeKeys::new();
    for (name, rows, one_revision, side) in cases {
        let destination = repository(Arc::new(InMemory::new()), &keys, 'a').await;
        let encoded = encode(&rows, one_revision, side).unwrap();
        let largest = rows.iter().map(Vec::len).max().unwrap();
        let limit = if largest < mib(16) - 64 { mib(16) } else { largest + 64 };
        let blocks = encoded.blocks.iter().map(Vec::len);
        assert!(blocks.clone().max().unwrap() <= limit, "{name}: {:?}", blocks.collect::<Vec<_>>());

        let last = if one_revision { 9 } else { 8 + i64::try_from(rows.len()).unwrap() };
        let header = header(Some(destination.id()), last, &encoded);
        let recipients = Some(keys.recipients.clone());
        let sealed = SealedSegment::seal(
            header,
            PackedBlocks::from_blocks(&encoded.blocks).unwrap(),
            recipients,
            None,
        )
        .await
        .unwrap();
        assert!(destination.write_segment(&sealed).await.unwrap());

        let listed = destination.segments(&ClusterName::default(), HISTORY).await.unwrap();
        let (stored_header, blocks) =
            destination.read_segment(&listed[0], &keys.identities).await.unwrap();
        let mut decoder = Decoder::default();
        let mut decoded_rows = Vec::new();
        let mut lines = String::new();
        for block in &blocks {
            let mut collect_row = |_, message: &[u8]| {
                decoded_rows.push(message.to_vec());
                Ok(())
            };
            decoder.block(block, &mut collect_row).unwrap();
            if let Some((b'S', text)) = block.split_first() {
                assert!(text.ends_with(b"\n"), "{name}: each block has whole lines");
                lines.push_str(std::str::from_utf8(text).unwrap());
            }
        }
        assert!(decoded_rows == rows && lines == side, "{name}");
        assert_eq!(
            decoder.finish(),
            (Some(stored_header.last), stored_header.rows, stored_header.plain_sum().unwrap()),
            "{name}"
        );
    }
}

#[test]
fn oversized_change_is_rejected_when_encoding() {
    let error = encode(&[put_with_size(9, MAX_CHANGES_BYTES + 64)], false, "").unwrap_err();
    assert!(error.contains("too large to fit in a segment"), "{error}");
}

/// Two repositories that share a signing key.
struct RepositoryPair {
    source_store: Arc<dyn ObjectStore>,
    target_store: Arc<dyn ObjectStore>,
    from: Repository,
    to: Repository,
    signer: SigningKey,
}

impl RepositoryPair {
    async fn new() -> Self {
        let keys = AgeKeys::new();
        let pair = sign::generate().unwrap();
        let signer = || SigningKey::parse(&pair.secret_file, "test").unwrap();
        let source_store = Arc::new(InMemory::new());
        let target_store = Arc::new(InMemory::new());
        let signed = |repository: Repository| {
            let public = PublicKey::parse(&pair.public_file, "test").unwrap();
            repository.with_public_key(public).with_signer(Some(signer()))
        };
        let from = signed(repository(Arc::clone(&source_store) as _, &keys, 'a').await);
        let to = signed(repository(Arc::clone(&target_store) as _, &keys, 'b').await);
        Self { source_store, target_store, from, to, signer: signer() }
    }

    async fn segment(&self, repository_id: Option<&str>) -> SealedSegment {
        let encoded = encode(&[put(9, b"a", b"staging")], false, "").unwrap();
        let no_recipients: Option<Recipients> = None;
        let header = header(repository_id, 9, &encoded);
        SealedSegment::seal(
            header,
            PackedBlocks::from_blocks(&encoded.blocks).unwrap(),
            no_recipients,
            Some(&self.signer),
        )
        .await
        .unwrap()
    }

    /// Copies the raw objects whose key contains `substring` from the source to the destination.
    async fn replay(&self, substring: &str) {
        for key in list_object_keys(self.source_store.as_ref())
            .await
            .iter()
            .filter(|key| key.contains(substring))
        {
            let key = Path::from(key.as_str());
            let bytes = self.source_store.get(&key).await.unwrap().bytes().await.unwrap();
            self.target_store.put(&key, bytes.into()).await.unwrap();
        }
    }

    async fn record_copy(&self, signer: Option<&SigningKey>) {
        let record = CopyRecord {
            copy_of: self.from.id().to_owned(),
            repository_id: self.to.id().to_owned(),
            cluster: ClusterName::default(),
            written_at: time_at_hour(9),
        };
        self.to.record_copy(&record, signer).await.unwrap();
    }
}

#[tokio::test]
async fn foreign_segment_is_trusted_only_with_a_signed_copy_record() {
    let cluster = ClusterName::default();
    for (name, has_repository_id, recorded, is_trusted) in [
        ("replayed", true, None, false),
        ("with a record that nobody signed", true, Some(false), false),
        ("with a record", true, Some(true), true),
        ("of an earlier version", false, None, true),
    ] {
        let pair = RepositoryPair::new().await;
        let source_id = pair.from.id().to_owned();
        let segment = pair.segment(has_repository_id.then_some(source_id.as_str())).await;
        assert!(pair.from.write_segment(&segment).await.unwrap());
        let originals = pair.from.segments(&cluster, HISTORY).await.unwrap();
        pair.from.check_segment(&originals[0]).await.unwrap();

        pair.replay("/deltas/").await;
        if let Some(signed) = recorded {
            pair.record_copy(signed.then_some(&pair.signer)).await;
        }

        let listed = pair.to.segments(&cluster, HISTORY).await.unwrap();
        let header = pair.to.segment_header(&listed[0]).await.map(drop);
        for result in [header, pair.to.check_segment(&listed[0]).await] {
            match result {
                Ok(()) => assert!(is_trusted, "{name}"),
                Err(error @ Error::OtherRepository { .. }) => {
                    assert!(!is_trusted, "{name}: {error}");
                    assert_eq!(error.exit_code(), ExitCode::Damaged);
                }
                Err(error) => panic!("{name}: {error}"),
            }
        }

        // A deliberate copy succeeds only if the origin is authorized, even when it replaces a
        // replayed segment.
        match pair.to.receive_segment(&pair.from, &originals[0]).await {
            Ok(_) => assert!(is_trusted, "{name}"),
            Err(TransferError::Target(Error::OtherRepository { .. })) => {
                assert!(!is_trusted, "{name}");
            }
            Err(error) => panic!("{name}: {error}"),
        }
    }
}

#[tokio::test]
async fn foreign_deletion_log_is_rejected() {
    let pair = RepositoryPair::new().await;
    let cluster = ClusterName::default();
    let until = Revision(50);
    let changes = LedgerChanges {
        timeline: HISTORY,
        until,
        noted_at: time_at_hour(3),
        extra: serde_json::Map::new(),
    };
    assert!(pair.from.record_old_changes(&cluster, changes).await.unwrap());
    let source_log = pair.from.ledger(&cluster).await.unwrap();
    assert_eq!(source_log.changes_until(HISTORY), Some(until));

    pair.replay("/pruned/").await;
    let target_log = pair.to.ledger(&cluster).await.unwrap();
    assert_eq!(target_log.changes_until(HISTORY), None, "what is stolen there must be missed");
    let reason = &target_log.unusable_pages[0].reason;
    assert!(reason.contains("belongs to repository"), "{reason}");
}

#[tokio::test]
async fn foreign_recovery_plan_is_rejected() {
    let pair = RepositoryPair::new().await;
    let cluster = ClusterName::default();
    let lost = ClusterId(7);
    let plan = RecoveryPlan {
        format: RECOVERY_FORMAT,
        lost,
        repository_id: None,
        snapshot: SnapshotId::new(time_at_hour(1), Revision(9), 1),
        token: "t".to_owned(),
        bump: 0,
        cluster_id: ClusterId(8),
        members: Vec::new(),
        given_up: Vec::new(),
        planned_at: time_at_hour(1),
    };

    assert!(pair.from.propose_recovery(&cluster, &plan, Some(&pair.signer)).await.unwrap());
    let stored_plan = pair.from.recovery_plan(&cluster, lost).await.unwrap().unwrap();
    assert_eq!(stored_plan.snapshot, plan.snapshot);

    pair.replay("/recovery/").await;
    let error = pair.to.recovery_plan(&cluster, lost).await.unwrap_err();
    assert!(error.to_string().contains("belongs to repository"), "{error}");
}
