//! Parses and compares the URLs in etcd's settings.

use std::net::{Ipv4Addr, SocketAddr};

use etcdr_schemas::MemberId;
use etcdr_schemas::manifest::Member;

/// Returns the value of `--initial-cluster` for one member with comma-separated `peer_urls`.
pub(crate) fn format_initial_cluster(name: &str, peer_urls: &str) -> String {
    peer_urls.split(',').map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",")
}

/// Returns `true` if `member` has one of the comma-separated `peer_urls`.
pub(crate) fn has_any_peer_url(member: &Member, peer_urls: &str) -> bool {
    peer_urls.split(',').any(|wanted| member.peer_urls.iter().any(|url| url == wanted))
}

/// Returns the members in a value of `--initial-cluster`, with the client port of `endpoint`.
pub(crate) fn parse_initial_cluster(pairs: &str, endpoint: &str) -> Vec<Member> {
    let port = endpoint.rsplit_once(':').map_or("2379", |(_, port)| port);

    let mut members = Vec::new();
    for pair in pairs.split(',') {
        let Some((name, url)) = pair.split_once('=') else { continue };
        let Some((host, _)) = url.rsplit_once(':') else { continue };
        members.push(Member {
            id: MemberId(0),
            name: name.to_owned(),
            peer_urls: vec![url.to_owned()],
            client_urls: vec![format!("{host}:{port}")],
            learner: false,
        });
    }
    members
}

/// Parses one of etcd's listen URLs, whose host is an IP address or `localhost`.
pub(crate) fn parse_listen_address(url: &str) -> Option<SocketAddr> {
    let (_, address) = url.trim_end_matches('/').split_once("://")?;
    address.replace("localhost", &Ipv4Addr::LOCALHOST.to_string()).parse().ok()
}
