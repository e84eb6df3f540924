//! Computes the member IDs, cluster ID and membership records of a restored cluster.
//!
//! etcd's IDs are deterministic. A member ID is a hash of the peer URLs and the cluster token, and
//! the cluster ID is a hash of the member IDs. Members with the same flags therefore accept each
//! other as peers, even if they hold different data. To prevent this, etcdr appends a checksum of
//! the restored data to the token. Members that were restored from other data get different IDs,
//! and etcd rejects them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use etcdr_schemas::address::Address;
use etcdr_schemas::pb::disk::ConfState;
use etcdr_schemas::{ClusterId, MemberId, Notice, NoticeKind, Sha256Digest};
use serde::{Deserialize, Serialize};
use sha1::{Digest, Sha1};

use crate::error::{Error, Result};

/// The maximum number of members in a cluster. No working raft group is this large.
pub const MAX_MEMBERS: usize = 64;

/// The maximum number of peer URLs per member. No real member has this many.
pub const MAX_URLS_PER_MEMBER: usize = 16;

/// The maximum length of a member name, token or URL. A member name is also used as a directory
/// name.
const MAX_NAME_TOKEN_OR_URL_BYTES: usize = 255;

/// A peer URL in the form that etcd accepts: `http`, `https`, `unix` or `unixs`, and then
/// `host:port`.
///
/// The text is preserved, except that the scheme is lowercased, because member IDs are hashes of
/// it. A parser that drops a default port would compute a different ID than etcd does.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerUrl(String);

impl PeerUrl {
    /// Parses and validates a peer URL.
    ///
    /// # Errors
    /// Returns [`Error::Request`], naming the rule that `text` breaks.
    pub fn parse(text: &str) -> Result<Self> {
        let invalid = |rule: &str| {
            Error::invalid_request(format!(
                "invalid peer URL {:?}: {rule}",
                truncate_for_message(text)
            ))
        };
        if text.len() > MAX_NAME_TOKEN_OR_URL_BYTES {
            return Err(invalid("the URL is longer than 255 bytes"));
        }

        let text = text.trim();
        let (scheme, rest) = text
            .split_once("://")
            .ok_or_else(|| invalid("the scheme (such as https://) is missing"))?;
        let scheme = scheme.to_ascii_lowercase();
        match scheme.as_str() {
            "http" | "https" => check_host_port(rest).map_err(invalid)?,
            "unix" | "unixs" => check_socket_path(rest).map_err(invalid)?,
            _ => return Err(invalid("the scheme must be http, https, unix or unixs")),
        }
        Ok(Self(format!("{scheme}://{rest}")))
    }

    /// Returns the URL as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the matching value for `--listen-peer-urls`. etcd binds only to IP addresses, so a
    /// host name is replaced with the wildcard address on the same port.
    #[must_use]
    pub fn listen_url(&self) -> String {
        let Some(address) = Address::parse(&self.0) else { return self.0.clone() };
        let is_bindable = address.host.starts_with('[') || address.ip().is_some();
        let (Some(scheme), Some(port)) = (address.scheme, address.port) else {
            return self.0.clone();
        };
        if scheme.starts_with("unix") || is_bindable {
            return self.0.clone();
        }
        format!("{scheme}://0.0.0.0:{port}")
    }
}

impl fmt::Display for PeerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Validates the `host:port` part of an HTTP or HTTPS URL.
fn check_host_port(authority: &str) -> Result<(), &'static str> {
    if authority.contains(['/', '\\']) {
        return Err("it must not have a path or a trailing slash");
    }
    if authority.contains(['?', '#', '@']) {
        return Err("it must not have a user, query or fragment");
    }

    let (host, port) = authority.rsplit_once(':').ok_or("the port is missing")?;
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_valid_host = match bracketed {
        Some(ipv6) => {
            !ipv6.is_empty()
                && ipv6.bytes().all(|byte| byte.is_ascii_alphanumeric() || b":.%-_".contains(&byte))
        }
        None => {
            !host.is_empty()
                && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        }
    };
    if !is_valid_host {
        return Err("the host must be a host name, an IPv4 address or an IPv6 address in brackets");
    }

    let is_numeric = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
    match port.parse::<u16>() {
        Ok(1..) if is_numeric => Ok(()),
        _ => Err("the port must be between 1 and 65535"),
    }
}

/// Validates the part of a Unix socket URL that follows the scheme.
fn check_socket_path(path: &str) -> Result<(), &'static str> {
    let is_valid = !path.is_empty()
        && path.bytes().all(|byte| byte.is_ascii_graphic() && !b"?#,=".contains(&byte));
    if is_valid { Ok(()) } else { Err("the socket path is missing or invalid") }
}

/// The value of `--initial-cluster`: member names and their peer URLs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialCluster(BTreeMap<String, Vec<PeerUrl>>);

impl InitialCluster {
    /// Parses a list such as `a=URL,a=URL2,b=URL`.
    ///
    /// As in etcd, repeating a name in the next entry gives that member another URL. A name that
    /// reappears later is rejected as a likely mistake.
    ///
    /// # Errors
    /// Returns [`Error::Request`] if the list is empty or too long, or if a name or URL is
    /// malformed or duplicated.
    pub fn parse(text: &str) -> Result<Self> {
        let mut members: BTreeMap<String, Vec<PeerUrl>> = BTreeMap::new();
        let mut seen_urls = BTreeSet::new();
        let mut previous_name = None;

        for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            let (name, url) = entry.split_once('=').ok_or_else(|| {
                Error::invalid_request(format!(
                    "invalid --initial-cluster entry {:?}: expected NAME=URL",
                    truncate_for_message(entry)
                ))
            })?;
            check_member_name(name)?;
            let url = PeerUrl::parse(url)?;

            if !seen_urls.insert(url.clone()) {
                return Err(Error::invalid_request(format!(
                    "invalid --initial-cluster: URL {url} is listed twice"
                )));
            }
            if previous_name != Some(name) && members.contains_key(name) {
                return Err(Error::invalid_request(format!(
                    "invalid --initial-cluster: member {name} is listed twice"
                )));
            }

            let urls = members.entry(name.to_owned()).or_default();
            urls.push(url);
            previous_name = Some(name);
            if urls.len() > MAX_URLS_PER_MEMBER || members.len() > MAX_MEMBERS {
                return Err(Error::invalid_request(format!(
                    "invalid --initial-cluster: it can list at most {MAX_MEMBERS} members, with at \
                     most {MAX_URLS_PER_MEMBER} URLs each"
                )));
            }
        }

        if members.is_empty() {
            return Err(Error::invalid_request(
                "invalid --initial-cluster: no members are listed".to_owned(),
            ));
        }
        Ok(Self(members))
    }

    /// Returns the member names in sorted order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}

impl fmt::Display for InitialCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.0.iter().flat_map(|(name, urls)| urls.iter().map(move |url| (name, url)));
        for (i, (name, url)) in pairs.enumerate() {
            write!(f, "{}{name}={url}", if i == 0 { "" } else { "," })?;
        }
        Ok(())
    }
}

/// Validates a member name. It must be a single path component, because restoring all members
/// creates a directory with each name.
fn check_member_name(name: &str) -> Result<()> {
    let is_valid = (1..=MAX_NAME_TOKEN_OR_URL_BYTES).contains(&name.len())
        && !matches!(name, "." | "..")
        && !name.chars().any(|c| c.is_control() || c.is_whitespace() || matches!(c, '/' | '\\'));
    if is_valid {
        return Ok(());
    }
    Err(Error::invalid_request(format!(
        "invalid --initial-cluster: {:?} is not a valid member name",
        truncate_for_message(name)
    )))
}

/// Parses and sorts a comma-separated list of URLs, as in `--initial-advertise-peer-urls`.
///
/// # Errors
/// Fails if [`PeerUrl::parse`] rejects any of the URLs.
pub fn parse_urls(text: &str) -> Result<Vec<PeerUrl>> {
    let mut urls = text.split(',').map(PeerUrl::parse).collect::<Result<Vec<_>>>()?;
    urls.sort();
    Ok(urls)
}

/// One member of a new cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member ID, which is a hash of the peer URLs, the token and the restored data.
    pub id: MemberId,
    /// The member name, as in etcd's `--name`.
    pub name: String,
    /// The peer URLs in sorted order.
    pub peer_urls: Vec<PeerUrl>,
}

/// The JSON form of a member, as stored in the `members` bucket and the WAL (FORMATS.md 2.5).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRow {
    /// The member ID, encoded as a JSON integer of up to 64 bits.
    pub id: u64,
    /// The URLs at which other members reach this member.
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    /// The member name. Empty for a member that has not started yet.
    #[serde(default)]
    pub name: String,
    /// Whether the member is a learner, which does not vote.
    #[serde(rename = "isLearner", default, skip_serializing_if = "std::ops::Not::not")]
    pub learner: bool,
}

impl Member {
    /// Creates a member, and derives its ID from `urls` and the cluster `token` as etcd does.
    fn new(name: &str, urls: &[PeerUrl], token: &str) -> Self {
        let mut peer_urls = urls.to_vec();
        peer_urls.sort();

        // etcd hashes the sorted URLs without a separator, followed by the token.
        let mut sha = Sha1::new();
        peer_urls.iter().for_each(|url| sha.update(url.as_str()));
        sha.update(token);
        Self { id: MemberId(id_from_sha1(sha)), name: name.to_owned(), peer_urls }
    }

    /// Returns the peer URLs as strings.
    #[must_use]
    pub(crate) fn url_texts(&self) -> Vec<String> {
        self.peer_urls.iter().map(PeerUrl::to_string).collect()
    }

    /// Encodes the member as JSON, in the form of [`MemberRow`].
    #[must_use]
    pub fn json(&self) -> Vec<u8> {
        let row = MemberRow {
            id: self.id.0,
            peer_urls: self.url_texts(),
            name: self.name.clone(),
            learner: false,
        };
        // Serializing integers and strings cannot fail. If it did, the restore's check of its own
        // output would reject the empty value.
        serde_json::to_vec(&row).unwrap_or_default()
    }
}

/// The identity of a restored cluster: its token, its ID and its members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCluster {
    initial: InitialCluster,
    token: String,
    id: ClusterId,
    members: Vec<Member>,
}

impl NewCluster {
    /// Computes the member and cluster IDs for a cluster whose initial data has the checksum
    /// `content`.
    ///
    /// # Errors
    /// Returns [`Error::Request`] if the token is empty, too long or not printable, or if two IDs
    /// collide.
    pub fn new(initial: InitialCluster, token: &str, content: &Sha256Digest) -> Result<Self> {
        // etcd uses the token only when it has no WAL, so a restored member never checks its ID
        // against the token.
        Self::with_hashed_token(initial, token, &format!("{token}/{content}"))
    }

    /// Computes the IDs that etcd itself would give a new cluster.
    #[cfg(test)]
    pub(crate) fn with_etcd_default_ids(initial: InitialCluster, token: &str) -> Result<Self> {
        Self::with_hashed_token(initial, token, token)
    }

    /// Validates `token`, and derives the IDs using `hashed_token` in its place.
    fn with_hashed_token(initial: InitialCluster, token: &str, hashed_token: &str) -> Result<Self> {
        let is_printable = token.chars().all(|c| !c.is_control() && !c.is_whitespace());
        if !(1..=MAX_NAME_TOKEN_OR_URL_BYTES).contains(&token.len()) || !is_printable {
            return Err(Error::invalid_request(format!(
                "invalid cluster token {:?}: expected 1 to 255 printable characters without spaces",
                truncate_for_message(token)
            )));
        }

        let mut members: Vec<_> =
            initial.0.iter().map(|(name, urls)| Member::new(name, urls, hashed_token)).collect();
        members.sort_by_key(|member| member.id);
        let mut ids: Vec<_> = members.iter().map(|member| member.id).collect();
        ids.dedup();
        // Raft identifies members by ID, and reserves 0 for "none".
        if ids.len() != members.len() || ids.contains(&MemberId(0)) {
            return Err(Error::invalid_request(
                "two members would get the same ID; use a different --initial-cluster-token"
                    .to_owned(),
            ));
        }

        let id = compute_cluster_id(&ids);
        Ok(Self { initial, token: token.to_owned(), id, members })
    }

    /// Returns the members, sorted by ID. There is at least one.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the member called `name`, if there is one.
    #[must_use]
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Returns the cluster ID.
    #[must_use]
    pub const fn id(&self) -> ClusterId {
        self.id
    }

    /// Returns the cluster token.
    #[must_use]
    pub fn token(&self) -> &str {
        &self.token
    }

    /// Returns the value of `--initial-cluster`, sorted by name.
    #[must_use]
    pub const fn initial(&self) -> &InitialCluster {
        &self.initial
    }

    /// Returns the raft configuration. Every member is a voter, because a restored cluster has no
    /// learners.
    #[must_use]
    pub fn conf_state(&self) -> ConfState {
        ConfState {
            voters: self.members.iter().map(|member| member.id.0).collect(),
            ..Default::default()
        }
    }

    /// Returns the raft configuration as JSON, in the format of `meta/confState`.
    #[must_use]
    pub(crate) fn conf_state_json(&self) -> Vec<u8> {
        let ids: Vec<_> = self.members.iter().map(|member| member.id.0.to_string()).collect();
        format!(r#"{{"voters":[{}],"auto_leave":false}}"#, ids.join(",")).into_bytes()
    }

    /// Returns the records of the `members` bucket in key order. Each maps an unpadded hex ID to
    /// the member's JSON.
    #[must_use]
    pub fn rows(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let rows =
            self.members.iter().map(|member| (member.id.to_string().into_bytes(), member.json()));
        rows.collect::<BTreeMap<_, _>>().into_iter().collect()
    }

    /// Returns warnings about a membership that is valid but looks like a mistake.
    #[must_use]
    pub fn notices(&self) -> Vec<Notice> {
        let mut warnings = Vec::new();
        let count = self.members.len();
        if count.is_multiple_of(2) {
            warnings.push(NoticeKind::RestoreEvenMembers.with(format!(
                "A cluster of {count} members tolerates no more failures than a cluster of {}. Use \
                 an odd number of members.",
                count - 1
            )));
        }
        for member in self.members.iter().filter(|member| member.peer_urls.len() > 1) {
            warnings.push(NoticeKind::RestoreSeveralPeerUrls.with(format!(
                "Member {} has {} peer URLs. If you meant separate members, give each one its own \
                 name.",
                member.name,
                member.peer_urls.len()
            )));
        }
        warnings
    }
}

/// Computes the ID of a cluster from its original member IDs, which must be in ascending order
/// (FORMATS.md 4.2).
pub(crate) fn compute_cluster_id(first_members: &[MemberId]) -> ClusterId {
    let mut sha = Sha1::new();
    // etcd hashes the IDs as big-endian numbers in ascending order, regardless of the order in the
    // flags.
    first_members.iter().for_each(|id| sha.update(id.0.to_be_bytes()));
    ClusterId(id_from_sha1(sha))
}

/// Returns the first 8 bytes of the SHA-1 as a big-endian number.
fn id_from_sha1(sha: Sha1) -> u64 {
    let digest: [u8; 20] = sha.finalize().into();
    digest.iter().take(8).fold(0, |id, byte| id << 8 | u64::from(*byte))
}

/// Truncates untrusted text to 80 characters for use in an error message.
fn truncate_for_message(text: &str) -> String {
    text.chars().take(80).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(initial: &str, token: &str) -> NewCluster {
        let content = Sha256Digest::of(b"content");
        NewCluster::new(InitialCluster::parse(initial).unwrap(), token, &content).unwrap()
    }

    #[test]
    fn ids_match_those_of_etcd() {
        let id = |urls: &str, token| Member::new("m", &parse_urls(urls).unwrap(), token).id;
        let three_ids = [1, 2, 3].map(|n| id(&format!("http://10.0.0.{n}:2380"), "tok-xyz"));
        let texts = three_ids.map(|id| id.to_string());
        assert_eq!(texts, ["614222aa6b90f72", "654860979e321125", "176678df30ca0773"]);
        let mut ascending = three_ids;
        ascending.sort();
        assert_eq!(compute_cluster_id(&ascending).to_string(), "bad29c003648adfb");
        let two_urls = id("http://10.0.0.9:2380,http://10.0.0.1:2380", "T");
        assert_eq!(two_urls.to_string(), "f8835ec82e3f93fd");
    }

    #[test]
    fn ids_depend_on_the_restored_data() {
        let initial = || InitialCluster::parse("b=http://b:1,a=http://a:1").unwrap();
        let content = |byte| Sha256Digest::of(&[byte]);
        let restored = NewCluster::new(initial(), "t", &content(1)).unwrap();
        assert_eq!(restored, NewCluster::new(initial(), "t", &content(1)).unwrap());

        let other = NewCluster::new(initial(), "t", &content(2)).unwrap();
        assert_ne!(restored.id(), other.id());
        assert!(
            restored
                .members()
                .iter()
                .all(|member| other.member(&member.name).unwrap().id != member.id)
        );

        // Without a restore, etcd hashes the token alone.
        let bare = Member::new("a", &parse_urls("http://a:1").unwrap(), "t");
        assert_ne!(restored.member("a").unwrap().id, bare.id);

        let ids: Vec<_> = restored.members().iter().map(|member| member.id).collect();
        assert!(ids.is_sorted());
        assert_eq!(
            restored.id(),
            compute_cluster_id(&ids),
            "an image shows it, as with any cluster"
        );
    }

    #[test]
    fn member_json_matches_etcd() {
        let restored = cluster("default=http://127.0.0.1:23201", "tag");
        let json = String::from_utf8(restored.members()[0].json()).unwrap();
        let id = restored.members()[0].id.0;
        assert_eq!(
            json,
            format!(r#"{{"id":{id},"peerURLs":["http://127.0.0.1:23201"],"name":"default"}}"#)
        );
        assert_eq!(
            String::from_utf8(restored.conf_state_json()).unwrap(),
            format!(r#"{{"voters":[{id}],"auto_leave":false}}"#)
        );
    }

    #[test]
    fn invalid_input_is_rejected_with_the_broken_rule() {
        let too_many_members: Vec<_> =
            (0..65).map(|i| format!("m{i}=http://h:{}", i + 1)).collect();
        let too_many_members = too_many_members.join(",");
        let cases = [
            ("", "no member"),
            (",,", "no member"),
            ("http://a:1", "NAME=URL"),
            ("a=", "scheme"),
            ("=http://a:1", "not a valid member name"),
            ("a/b=http://a:1", "not a valid member name"),
            ("..=http://a:1", "not a valid member name"),
            ("a=ftp://a:1", "scheme"),
            ("a=http://a", "port is missing"),
            ("a=http://a:", "port"),
            ("a=http://a:+1", "port"),
            ("a=http://a:0", "port"),
            ("a=http://a:65536", "port"),
            ("a=http://:1", "host"),
            ("a=http://a:1/", "path"),
            ("a=http://a:1?x", "query"),
            ("a=http://u@a:1", "user"),
            ("a=http://a:1,b=http://a:1", "twice"),
            ("a=http://a:1,b=http://b:1,a=http://c:1", "member a is listed twice"),
            (too_many_members.as_str(), "64 members"),
        ];
        for (text, rule) in cases {
            let error = InitialCluster::parse(text).unwrap_err().to_string();
            assert!(error.contains(rule), "{text:?}: {error}");
        }

        for token in ["", "a b", "a\n"] {
            let initial = InitialCluster::parse("a=http://a:1").unwrap();
            let content = Sha256Digest::of(b"");
            assert!(NewCluster::new(initial, token, &content).is_err(), "{token:?}");
        }
    }

    #[test]
    fn unusual_membership_produces_warnings() {
        assert!(cluster("a=http://a:1", "t").notices().is_empty());
        assert!(
            cluster("a=http://a:1,b=http://b:1", "t").notices()[0]
                .is(NoticeKind::RestoreEvenMembers)
        );
        assert!(
            cluster("a=http://a:1,a=http://b:1", "t").notices()[0]
                .text
                .to_string()
                .contains("2 peer URLs")
        );
    }

    #[test]
    fn listen_url_replaces_a_host_name_with_the_wildcard_address() {
        let listen = |url: &str| PeerUrl::parse(url).unwrap().listen_url();
        assert_eq!(listen("https://etcd-0.etcd:2380"), "https://0.0.0.0:2380");
        assert_eq!(listen("HTTP://10.0.0.1:2380"), "http://10.0.0.1:2380");
        assert_eq!(listen("http://[::1]:80"), "http://[::1]:80");
        assert_eq!(listen("unix://localhost:7"), "unix://localhost:7");
    }
}
