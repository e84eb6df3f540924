//! Saves a snapshot of a simulated cluster. The product decides what its manifest records.

use etcdr_repository::{ChecksumKeys, Predecessors, newest};
use etcdr_schemas::lineage::State;
use etcdr_schemas::manifest::{Codec, FORMAT, Image, ImageKind, Manifest, Member, Source};
use etcdr_schemas::stream::{SegmentHeader, TimelineId};
use etcdr_schemas::{ClusterName, MemberId, RaftIndex, Sha256Digest, SnapshotId};

use super::etcd::Etcd;
use super::keys::{HostKeys, read_header};
use super::store::{Host, Segment, Snapshot, Store};
use crate::save::member_records::{RecordComparison, first_difference};
use crate::save::timeline_answers::{TimelineObservation, decide_answers, select_timelines};

/// The number of matching records that a save takes for proof.
pub(super) const CONCLUSIVE_RECORDS: i64 = 16;

pub(super) fn save(store: &mut Store, etcd: &Etcd, host: Host, own: &mut HostKeys) -> SnapshotId {
    let own_secret = own.secret_for_writing();
    let keys = &own.open();
    let nonce = u32::try_from(store.version).unwrap();
    let id = SnapshotId::new(store.now + host.clock_error, etcd.revision(), nonce);
    let mut candidates = store.candidates();
    newest::sort_by_date(&mut candidates);
    let recent: Vec<_> = candidates.iter().filter_map(|it| store.snapshot(&it.id)).collect();

    let can_decrypt = |it: &Snapshot| it.secret.is_none_or(|secret| keys.find(&secret).is_some());
    let manifests = recent.iter().map(|it| if can_decrypt(it) { &it.manifest } else { &it.stored });
    let predecessors = Predecessors::select(manifests, Some(etcd.id));
    let measured = etcd.measure(&predecessors.ranges());
    let mut state = measured.comparable().current();
    state.cluster_id = Some(etcd.id);
    let mut manifest = new_manifest(id, etcd);
    manifest.set_lineage(&predecessors.assign(id, &state, measured.state.fingerprint));

    let mut state = State::from_manifest(&manifest);
    if !host.is_old {
        let timelines: Vec<_> = store.timelines().filter(|it| it.cluster_id == etcd.id).collect();
        let previous = recent.iter().find(|it| it.etcd.id == etcd.id);
        let previous = previous.map_or(&[][..], |it| &it.state.timeline_checks);
        let selected = select_timelines(&timelines, previous);
        let observe = |timeline| observe(store, etcd, timeline, keys);
        let mut observed: Vec<_> = selected.into_iter().map(observe).collect();
        let differs = |it: &TimelineObservation| {
            it.cluster_revision < it.end || matches!(it.records, RecordComparison::Different { .. })
        };
        if observed.iter().any(differs) {
            observed.extend(store.forks().filter(|fork| fork.cluster_id == etcd.id).map(observe));
        }

        let read_state = |it: &&Snapshot| {
            if can_decrypt(it) { it.state.clone() } else { State::from_manifest(&it.stored) }
        };
        let recent: Vec<_> = recent.iter().map(read_state).collect();
        let mut checks = decide_answers(&state, &recent, &observed);
        checks.retain(|check| check.timeline.is_fork() || timelines.contains(&check.timeline));
        manifest.set_timeline_checks(&checks);
        state.timeline_checks = manifest.timeline_checks();
    }

    let mut stored = manifest.clone();
    let mut secret = None;
    if let Some((key, plain)) = own.signing_key().zip(own_secret) {
        stored.encrypt_checksums(&plain, *secret.insert(key.wrap(&plain)), Vec::new()).unwrap();
        stored = serde_json::from_slice(&stored.to_json().unwrap()).unwrap();
    }
    // A secret that a later segment reveals also decrypts the earlier ones.
    store.segments().for_each(|it| drop(read_header(&it.header, keys)));
    let secrets = store.snapshots().map(|it| it.secret);
    let secrets = secrets.chain(store.segments().map(|it| it.header.secret)).flatten();
    let unknown_secrets = secrets.filter(|it| keys.find(it).is_none()).map(|it| it.id).collect();

    let (etcd, stored_at) = (etcd.clone(), store.now);
    let snapshot =
        Snapshot { manifest, stored, secret, unknown_secrets, state, stored_at, etcd, host };
    store.put_snapshot(snapshot);
    id
}

/// Returns what a save sees of a timeline and of the cluster.
fn observe(
    store: &Store,
    etcd: &Etcd,
    timeline: TimelineId,
    keys: &ChecksumKeys,
) -> TimelineObservation {
    let base = store.records()[&timeline].base;
    let segments = store.segments_of(timeline);
    let last = segments.iter().map(|it| &it.header).max_by_key(|header| header.last);
    let end = last.map_or(base.revision(), |header| header.last);
    let last = last.map(|header| read_header(header, keys));

    let is_comparable = |it: &&Segment| {
        it.header.first > etcd.compacted
            && end <= etcd.revision()
            && it.header.secret.is_none_or(|secret| keys.find(&secret).is_some())
    };
    let comparable: Vec<_> = segments.iter().copied().filter(is_comparable).collect();
    let has_end = comparable.iter().any(|it| it.header.last == end);
    let mut records =
        if has_end { compare(etcd, &comparable) } else { RecordComparison::Impossible };
    if let RecordComparison::Same { after, is_conclusive } = &mut records {
        *is_conclusive |= timeline.is_fork() && segments.iter().all(|it| it.header.first > *after);
    }
    TimelineObservation {
        timeline,
        base: Some(base),
        end,
        position: last.as_ref().and_then(SegmentHeader::plain_end),
        cluster_revision: etcd.revision(),
        records,
    }
}

/// Returns what a watch shows about `segments`, which are sorted and have not been compacted.
pub(super) fn compare(etcd: &Etcd, segments: &[&Segment]) -> RecordComparison {
    let compared: Vec<_> =
        segments.iter().map(|it| (&it.header, etcd.data.includes(&it.end))).collect();
    if let Some(other) = first_difference(&compared) {
        return RecordComparison::Different { first: other.first, archived_from: MemberId(1) };
    }
    let Some(end) = segments.iter().map(|it| it.header.last).max() else {
        return RecordComparison::Impossible;
    };

    let mut after = end;
    for segment in segments.iter().rev() {
        if segment.header.last >= after {
            after = after.min(segment.before());
        }
    }
    RecordComparison::Same { after, is_conclusive: end.0 - after.0 >= CONCLUSIVE_RECORDS }
}

fn new_manifest(id: SnapshotId, etcd: &Etcd) -> Manifest {
    let digest = Sha256Digest::of(b"");
    let member = Member {
        id: MemberId(1),
        name: String::new(),
        peer_urls: vec!["http://etcd:2380".to_owned()],
        client_urls: Vec::new(),
        learner: false,
    };
    Manifest {
        format: FORMAT,
        kind: ImageKind::Full,
        id,
        cluster: ClusterName::default(),
        repository_id: None,
        cluster_id: Some(etcd.id),
        members: vec![member],
        source: Source { member_id: Some(MemberId(1)), ..Source::default() },
        revision: id.revision(),
        compact_revision: Some(etcd.compacted).filter(|revision| revision.0 > 0),
        raft_term: None,
        raft_index: Some(RaftIndex(etcd.raft_index)),
        db_size: 1,
        db_size_in_use: None,
        started_at: id.time(),
        taken_at: None,
        finished_at: id.time(),
        image: Image {
            key: String::new(),
            plain_size: 1,
            plain_sha256: Some(digest),
            stored_size: 1,
            stored_sha256: digest,
            codec: Codec::default(),
            chunk_list: None,
        },
        files: None,
        hash_kv: None,
        agreement: None,
        alarms: Vec::new(),
        unasked: Vec::new(),
        warnings: Vec::new(),
        suspect: Vec::new(),
        trigger: None,
        tool_version: String::new(),
        previous_manifest_sha256: None,
        replaces: None,
        extra: serde_json::Map::new(),
    }
}
