//! Fuzzes the parsers for `--initial-cluster` and URL lists.

use etcdr_restore_engine::membership::{InitialCluster, MAX_MEMBERS, NewCluster, parse_urls};
use etcdr_schemas::Sha256Digest;

/// Checks that an accepted value is displayed as text that parses to an equal value.
pub(crate) fn run(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    if let Ok(cluster) = InitialCluster::parse(text) {
        assert!(cluster.names().count() <= MAX_MEMBERS);
        let reparsed = InitialCluster::parse(&cluster.to_string()).expect("what we print");
        assert_eq!(reparsed, cluster);
        let _ = NewCluster::new(cluster, "token", &Sha256Digest::of(b""));
    }
    if let Ok(urls) = parse_urls(text) {
        urls.iter().for_each(|url| assert!(!url.listen_url().is_empty()));
    }
}
