//! Bounded fuzz tests of the parsers for stored formats and etcd responses.
//!
//! The `fuzz` directory runs the same targets under libFuzzer.

#[macro_use]
#[path = "../../../tests/fuzz/bounded.rs"]
mod bounded;
#[path = "../../../tests/fuzz/bodies/contracts.rs"]
mod contracts;
#[path = "../../../tests/fuzz/bodies/replies.rs"]
mod replies;

use std::path::Path;

use bounded::nothing_to_fix;
use etcdr_schemas::pb::etcd as pb;
use prost::Message as _;

targets! {
    contracts: nothing_to_fix, 10_000;
    replies: nothing_to_fix, 10_000;
}

/// Checks the seed corpus of etcd responses. Set `ETCDR_BLESS=1` to regenerate it.
#[test]
fn response_corpus_is_up_to_date() {
    let member = pb::Member {
        id: 0xc8d9_246c_ed79_69c0,
        name: "m0".into(),
        peer_urls: vec!["http://a:2380".into()],
        client_urls: vec!["http://a:2379".into()],
        is_learner: false,
    };
    let members = pb::MemberListResponse { members: vec![member; 3], ..Default::default() };
    let leases = pb::LeaseLeasesResponse {
        leases: (1..4).map(|id| pb::LeaseStatus { id }).collect(),
        ..Default::default()
    };

    let corpus_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fuzz/corpus/replies");
    for (name, bytes) in [("members", members.encode_to_vec()), ("leases", leases.encode_to_vec())]
    {
        if std::env::var_os("ETCDR_BLESS").is_some() {
            std::fs::create_dir_all(&corpus_dir).unwrap();
            std::fs::write(corpus_dir.join(name), &bytes).unwrap();
        }
        assert!(std::fs::read(corpus_dir.join(name)).unwrap() == bytes, "{name}");
    }
}
