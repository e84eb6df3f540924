//! Checks that the generated files in the fuzz corpus match the output of etcdr's encoders.

use std::path::Path;

use etcdr_restore_engine::membership::{InitialCluster, NewCluster};
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_restore_engine::{snap, wal};
use etcdr_schemas::{Revision, Sha256Digest};

use crate::support::log::{WalBuilder, alarm, enable_auth, mixed_requests};
use crate::support::{
    delete_record, etcd_database, meta_rows, pod_records, put_record, with_digest,
};

/// Asserts that a corpus file contains `bytes`. Rewrites the file first if `ETCDR_BLESS` is set.
fn check_corpus_file(target: &str, name: &str, bytes: &[u8]) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fuzz/corpus").join(target);
    let path = dir.join(name);
    if std::env::var_os("ETCDR_BLESS").is_some() {
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(&path, bytes).unwrap();
    }

    let committed = std::fs::read(&path).unwrap_or_default();
    assert!(committed == bytes, "{} is stale: run with ETCDR_BLESS=1", path.display());
}

#[test]
fn generated_corpus_files_are_up_to_date() {
    let mut rows = pod_records(60, 40);
    rows.push(put_record(900, 0, "/big", &[b'b'; 2500]));
    rows.push(delete_record(901, 0, "/big"));
    check_corpus_file("bolt", "own-tree", &etcd_database(1024, rows.clone(), meta_rows(7)));
    check_corpus_file("bolt", "own-inline", &etcd_database(4096, pod_records(3, 10), meta_rows(7)));
    check_corpus_file("scan", "own-tree", &with_digest(etcd_database(1024, rows, meta_rows(7))));
    check_corpus_file(
        "scan",
        "own-inline",
        &with_digest(etcd_database(4096, pod_records(3, 10), meta_rows(7))),
    );
    check_corpus_file("scan", "own-raw", &etcd_database(1024, pod_records(5, 10), meta_rows(7)));

    let requests = [mixed_requests(), enable_auth(), vec![alarm(true, 1)]].concat();
    let with_length =
        |request: &Vec<u8>| [&[u8::try_from(request.len()).unwrap()], &request[..]].concat();
    check_corpus_file(
        "salvage",
        "own-requests",
        &requests.iter().flat_map(with_length).collect::<Vec<_>>(),
    );
    check_corpus_file("salvage", "own-segment", &WalBuilder::from_requests(&requests).bytes());
    check_corpus_file(
        "salvage",
        "own-tree",
        &etcd_database(1024, pod_records(20, 200), meta_rows(7)),
    );

    let cluster = InitialCluster::parse("a=http://a:1,b=http://b:2,c=http://c:3").unwrap();
    let cluster = NewCluster::new(cluster, "token", &Sha256Digest::of(b"")).unwrap();
    let member = cluster.members()[0].clone();
    check_corpus_file("wal", "own", &wal::initial_segment(&cluster, member.id));
    check_corpus_file("snap", "own", &snap::initial_snapshot(&cluster));
    let pod = b"k8s\x00\x0a\x09\x0a\x02v1\x12\x03Pod\x12J\x0a\x20\x0a\x01a\
        B\x02\x08\x09Z\x06\x0a\x01k\x12\x01v\x8a\x01\x0e\x3a\x0c\x0a\x0a\x7b\x22f\
        \x3aa\x22\x3a\x7b\x7d\x7d\x12\x26\x12\x1d\x0a\x01cB\x0c\x0a\x0a\x0a\x03cp\
        u\x12\x03\x0a\x011R\x0a\x0a\x08\x1a\x06\x0a\x04\x08\x00\x10P\x1a\x05Ne\
        ver";
    check_corpus_file("objects", "own-pod", pod);
    check_corpus_file("objects", "own-json", br#"{"kind":"A","metadata":{"uid":"u"}}"#);
    let cbor = b"\xd9\xd9\xf7\xa2\x44kind\x41A\x44spec\x84\xf9\x3e\x00\xd6\x41\xff\x20\xf6";
    check_corpus_file("objects", "own-cbor", cbor);
    check_corpus_file("rows", "own-member", &member.json());
    check_corpus_file("rows", "own-put", &put_record(7, 1, "/key", b"value").1);
    check_corpus_file("rows", "own-key", &RowKey::put(Revision(7), 1).encode());
    let tombstone = RowKey { main: Revision(7), sub: 1, tombstone: true };
    check_corpus_file("rows", "own-tombstone", &tombstone.encode());
    check_corpus_file("rows", "real-put", b"\x0a\x03/t1\x10\x08\x18\x08\x20\x01\x2a\x01x");
    check_corpus_file(
        "rows",
        "real-lease",
        b"\x08\x90\xfc\xe5\xca\xa3\xc0\xa8\xe0\x69\x10\x90\x1c",
    );
}
