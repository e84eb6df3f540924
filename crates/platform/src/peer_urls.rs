//! Parses and compares the URLs in etcd's settings.

use etcdr_schemas::MemberId;
use etcdr_schemas::address::{port_of, with_port};
use etcdr_schemas::manifest::Member;

/// Returns the value of `--initial-cluster` for one member with comma-separated `peer_urls`.
pub(crate) fn format_initial_cluster(name: &str, peer_urls: &str) -> String {
    peer_urls.split(',').map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",")
}

/// Returns `true` if `member` has one of the comma-separated `peer_urls`.
pub fn has_any_peer_url(member: &Member, peer_urls: &str) -> bool {
    peer_urls.split(',').any(|wanted| member.peer_urls.iter().any(|url| url == wanted))
}

/// Returns the members in a value of `--initial-cluster`, with the client port of `endpoint`.
pub(crate) fn parse_initial_cluster(pairs: &str, endpoint: &str) -> Vec<Member> {
    let port = port_of(endpoint).unwrap_or(2379);

    let mut members = Vec::new();
    for pair in pairs.split(',') {
        let Some((name, url)) = pair.split_once('=') else { continue };
        members.push(Member {
            id: MemberId(0),
            name: name.to_owned(),
            peer_urls: vec![url.to_owned()],
            client_urls: Vec::from_iter(with_port(url, port)),
            learner: false,
        });
    }
    members
}
