//! Builds the shell commands that start, restore, copy and join the members of a new cluster.
//!
//! Each command is complete and quoted for a POSIX shell. Values that the operator must supply
//! appear as uppercase placeholders, which are listed with their descriptions.

use std::path::Path;

use etcdr_schemas::address::{Address, host_of, is_loopback_url};
use etcdr_schemas::report::{MemberCommand, Placeholder, RestorePlan};

use super::{Plan, RestoreOptions, Target, selection};
use crate::format::facts::FormerMember;
use crate::format::membership::{Member, NewCluster, PeerUrl};
use etcdr_schemas::message::quote;

/// The placeholder for a member's client URLs, and its description.
const CLIENT_URLS_PLACEHOLDER: (&str, &str) =
    ("CLIENT_URLS", "the member's client URLs, such as https://10.0.0.1:2379");
/// The placeholders for the client TLS files, and their descriptions.
const CLIENT_TLS_PLACEHOLDERS: [(&str, &str); 3] = [
    ("CERT_FILE", "the member's server certificate for client connections"),
    ("KEY_FILE", "the private key for that certificate"),
    ("CA_FILE", "the CA certificate for verifying clients (omit the flag if there is none)"),
];
/// The placeholders for the peer TLS files, and their descriptions.
const PEER_TLS_PLACEHOLDERS: [(&str, &str); 3] = [
    ("PEER_CERT_FILE", "the member's certificate for peer connections"),
    ("PEER_KEY_FILE", "the private key for that certificate"),
    ("PEER_CA_FILE", "the CA certificate for verifying peers"),
];

/// A shell command line under construction.
struct CommandLine(String);

impl CommandLine {
    /// Appends a flag and its shell-quoted value.
    fn push_flag(&mut self, flag: &str, value: &str) {
        self.0 = format!("{} {flag} {}", self.0, quote(value));
    }
}

/// Returns the `etcd` command that starts the restored member.
pub(crate) fn etcd_start_command(plan: &Plan, target: &Target) -> String {
    let Some(member) = plan.cluster.member(&target.name) else { return String::new() };

    let mut line = CommandLine("etcd".to_owned());
    line.push_flag("--name", &target.name);
    line.push_flag("--data-dir", &path_text(&target.data_dir));
    if let Some(wal) = &target.wal_dir {
        line.push_flag("--wal-dir", &path_text(wal));
    }

    let peer_urls: Vec<String> = member.url_texts();
    line.push_flag("--initial-cluster", &plan.cluster.initial().to_string());
    line.push_flag("--initial-cluster-token", plan.cluster.token());
    line.push_flag("--initial-advertise-peer-urls", &peer_urls.join(","));
    line.push_flag("--listen-peer-urls", &format_peer_urls(&member.peer_urls, PeerUrl::listen_url));
    if uses_tls(&peer_urls) {
        let [(cert, _), (key, _), (ca, _)] = PEER_TLS_PLACEHOLDERS;
        line.push_flag("--peer-cert-file", cert);
        line.push_flag("--peer-key-file", key);
        line.push_flag("--peer-trusted-ca-file", ca);
    }

    let urls = client_urls(&plan.cluster, member, &plan.source.members);
    let urls = urls.unwrap_or_else(|| vec![CLIENT_URLS_PLACEHOLDER.0.to_owned()]);
    line.push_flag("--advertise-client-urls", &urls.join(","));
    line.push_flag("--listen-client-urls", &listen_urls(&urls));
    if uses_tls(&urls) {
        let [(cert, _), (key, _), (ca, _)] = CLIENT_TLS_PLACEHOLDERS;
        line.push_flag("--cert-file", cert);
        line.push_flag("--key-file", key);
        line.push_flag("--trusted-ca-file", ca);
    }

    line.0
}

/// Returns the command that undoes a restore by restoring the moved-aside data at `source` over the
/// new data.
pub(crate) fn undo_restore_command(plan: &Plan, target: &Target, source: &Path) -> String {
    let mut line = CommandLine("etcdr restore".to_owned());
    line.push_flag("--file", &path_text(source));
    match target.data_dir.parent().filter(|_| plan.targets.len() > 1) {
        Some(parent_dir) => line.push_flag("--all-members", &path_text(parent_dir)),
        None => line.push_flag("--data-dir", &path_text(&target.data_dir)),
    }
    if let Some(wal) = &target.wal_dir {
        line.push_flag("--wal-dir", &path_text(wal));
    }

    // A single member takes its name and peer URL from the data directory that it replaces.
    if plan.cluster.members().len() > 1 {
        if plan.targets.len() == 1 {
            line.push_flag("--name", &target.name);
        }
        line.push_flag("--initial-cluster", &plan.cluster.initial().to_string());
    }
    line.0 + " --replace"
}

/// Returns the commands that add the other former members to a new single-member cluster.
///
/// The list is empty if the new cluster has several members, or if its member was not part of the
/// former cluster.
pub(crate) fn member_add_commands(
    cluster: &NewCluster,
    former: &[FormerMember],
) -> Vec<MemberCommand> {
    let [restored] = cluster.members() else { return Vec::new() };
    let peer_urls = restored.url_texts();
    let is_restored = |member: &FormerMember| {
        member.name == restored.name || member.peer_urls.iter().any(|url| peer_urls.contains(url))
    };
    if !former.iter().any(is_restored) {
        return Vec::new();
    }

    let endpoint = client_urls(cluster, restored, former).and_then(|urls| urls.into_iter().next());
    let endpoint = endpoint.unwrap_or_else(|| CLIENT_URLS_PLACEHOLDER.0.to_owned());
    let add_command = |other: &FormerMember| {
        let mut line = CommandLine("etcdctl".to_owned());
        line.push_flag("--endpoints", &endpoint);
        line.push_flag("member add", &other.name);
        line.push_flag("--learner --peer-urls", &other.peer_urls.join(","));
        MemberCommand { member: other.name.clone(), command: line.0 }
    };

    former
        .iter()
        .filter(|member| !is_restored(member))
        .filter(|member| !member.name.is_empty() && !member.peer_urls.is_empty())
        .map(add_command)
        .collect()
}

/// Returns the placeholders that occur in `commands`.
pub(crate) fn find_placeholders(commands: &[String]) -> Vec<Placeholder> {
    let candidates = std::iter::once(CLIENT_URLS_PLACEHOLDER)
        .chain(CLIENT_TLS_PLACEHOLDERS)
        .chain(PEER_TLS_PLACEHOLDERS);
    let is_used = |word: &str| commands.iter().any(|line| line.split(' ').any(|part| part == word));
    candidates
        .filter(|(word, _)| is_used(word))
        .map(|(word, meaning)| Placeholder { word: word.to_owned(), meaning: meaning.to_owned() })
        .collect()
}

/// Returns the member's former client URLs, adjusted to its new host. A single loopback member
/// without former URLs gets etcd's default URL. Returns `None` if the URLs are unknown.
fn client_urls(
    cluster: &NewCluster,
    member: &Member,
    former: &[FormerMember],
) -> Option<Vec<String>> {
    let previous = former.iter().find(|former| former.name == member.name);
    if let Some(previous) = previous.filter(|previous| !previous.client_urls.is_empty()) {
        return Some(relocate_client_urls(previous, member));
    }

    let is_single_member = cluster.members().len() == 1;
    let is_local = member.peer_urls.iter().all(|url| is_loopback_url(url.as_str()));
    (is_single_member && is_local).then(|| vec!["http://localhost:2379".to_owned()])
}

/// Returns the client URLs of `previous` without duplicates. If the member moved to another host,
/// the new host replaces the old one in every URL except loopback URLs.
fn relocate_client_urls(previous: &FormerMember, member: &Member) -> Vec<String> {
    let new_hosts: Vec<String> =
        member.peer_urls.iter().filter_map(|url| host_of(url.as_str())).collect();
    let is_same_host = previous
        .peer_urls
        .iter()
        .any(|url| host_of(url).is_some_and(|old_host| new_hosts.contains(&old_host)));
    let relocate = |url: &String| match (new_hosts.first(), host_of(url)) {
        (Some(new), Some(old)) if !is_same_host && !is_loopback_url(url) => {
            url.replacen(&format!("://{old}"), &format!("://{new}"), 1)
        }
        _ => url.clone(),
    };

    let mut urls = Vec::new();
    for url in previous.client_urls.iter().map(relocate) {
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    urls
}

/// Converts advertised URLs to a comma-separated list of listen URLs, because etcd can only bind to
/// IP addresses.
fn listen_urls(urls: &[String]) -> String {
    let mut unique_urls: Vec<String> = Vec::new();
    for url in urls {
        let listen_url = PeerUrl::parse(url).map_or_else(|_| url.clone(), |url| url.listen_url());
        if !unique_urls.contains(&listen_url) {
            unique_urls.push(listen_url);
        }
    }
    unique_urls.join(",")
}

fn uses_tls(urls: &[String]) -> bool {
    urls.iter().any(|url| url.starts_with("https"))
}

fn path_text(path: &Path) -> String {
    path.display().to_string()
}

fn format_peer_urls(urls: &[PeerUrl], format_url: fn(&PeerUrl) -> String) -> String {
    urls.iter().map(format_url).collect::<Vec<_>>().join(",")
}

/// The arguments of a restore that the commands for the other members must repeat.
pub(crate) struct SharedRestoreFlags<'a> {
    /// The start of the command line, without the target flags.
    pub(crate) command_prefix: &'a str,
    pub(crate) target: &'a Target,
    pub(crate) target_version: Option<etcdr_schemas::TargetVersion>,
    pub(crate) replace_existing_data: bool,
    pub(crate) skip_hash_check: bool,
    pub(crate) keep_alarms: bool,
}

impl<'a> SharedRestoreFlags<'a> {
    pub(crate) fn new(options: &'a RestoreOptions, target: &'a Target) -> Self {
        Self {
            command_prefix: &options.command,
            target,
            target_version: options.target_version,
            replace_existing_data: options.replace,
            skip_hash_check: options.skip_hash_check,
            keep_alarms: options.keep_alarms,
        }
    }
}

/// Returns a restore command for each member that this run does not restore, to be run on that
/// member's host.
pub(crate) fn other_member_restore_commands(
    report: &RestorePlan,
    cluster: &NewCluster,
    shared: &SharedRestoreFlags<'_>,
) -> Vec<MemberCommand> {
    let others = report.members.iter().filter(|member| member.data_dir.is_none());
    let command_for = |name: &str| {
        let mut line = CommandLine(shared.command_prefix.to_owned());
        let own_path = |path: &Path| rename_member_in(&path_text(path), &shared.target.name, name);
        line.push_flag("--data-dir", &own_path(&shared.target.data_dir));
        if let Some(wal) = &shared.target.wal_dir {
            line.push_flag("--wal-dir", &own_path(wal));
        }
        line.push_flag("--name", name);
        line.push_flag("--initial-cluster", &cluster.initial().to_string());
        line.push_flag("--initial-cluster-token", cluster.token());
        line.0.push_str(&match &report.bump {
            Some(bump) => format!(" --bump-revision {} --mark-compacted", bump.by),
            None => " --bump-revision 0".to_owned(),
        });

        if let Some(version) = shared.target_version {
            line.push_flag("--target-version", &version.to_string());
        }
        for (is_set, flag) in [
            (shared.replace_existing_data, "--replace"),
            (shared.skip_hash_check, "--skip-hash-check"),
            (shared.keep_alarms, "--keep-alarms"),
        ] {
            if is_set {
                line.0 = format!("{} {flag}", line.0);
            }
        }
        let selection_flags = report.rebuild.as_ref().map(selection::rebuild_flags);
        selection_flags.map_or(line.0.clone(), |flags| format!("{} {flags}", line.0))
    };

    let mut commands: Vec<_> = others
        .map(|member| MemberCommand {
            member: member.name.clone(),
            command: command_for(&member.name),
        })
        .collect();
    commands.sort_by(|a, b| a.member.cmp(&b.member));
    commands
}

/// Returns the path that the member `to` uses if the member `from` uses `path`. A directory that is
/// named after its member, like etcd's default `NAME.etcd`, has another name on each host.
fn rename_member_in(path: &str, from: &str, to: &str) -> String {
    // These words occur in the paths of all members.
    if ["", "etcd", "default", "data", "member", "var", "lib", "wal"].contains(&from) {
        return path.to_owned();
    }
    let is_boundary = |next: Option<char>| next.is_none_or(|it| !it.is_alphanumeric());
    let (mut renamed, mut rest) = (String::new(), path);
    while let Some((before, after)) = rest.split_once(from) {
        renamed.push_str(before);
        let is_word = is_boundary(renamed.chars().next_back()) && is_boundary(after.chars().next());
        renamed.push_str(if is_word { to } else { from });
        rest = after;
    }
    renamed + rest
}

/// Returns the commands that copy each member's data directory to the same path on its host.
/// Members with a loopback peer URL are skipped.
pub(crate) fn copy_data_dir_commands(plan: &Plan) -> Vec<MemberCommand> {
    if plan.targets.len() < 2 {
        return Vec::new();
    }

    let copy_command = |target: &Target| {
        let member = plan.cluster.member(&target.name)?;
        let url = member.peer_urls.first().filter(|url| !is_loopback_url(url.as_str()))?;
        let host = Address::parse(url.as_str())?;
        let path = path_text(&target.data_dir);
        let path = path.strip_prefix('/')?;
        Some(MemberCommand {
            member: target.name.clone(),
            command: format!(
                "tar -C / -cf - {} | ssh {} tar -C / -xpf -",
                quote(path),
                quote(host.bare_host())
            ),
        })
    };
    plan.targets.iter().filter_map(copy_command).collect()
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::Sha256Digest;

    use super::*;
    use crate::format::membership::InitialCluster;

    #[test]
    fn commands_use_former_client_urls_on_the_new_host() {
        let former_member = |name: &str, peer: &str, clients: &[&str]| FormerMember {
            name: name.into(),
            peer_urls: vec![peer.into()],
            client_urls: clients.iter().map(|url| (*url).to_owned()).collect(),
        };
        let former_members = [
            former_member("a", "https://10.0.0.1:2380", &["https://10.0.0.1:2379"]),
            former_member(
                "b",
                "https://b.old:2380",
                &["https://127.0.0.1:2379", "https://b.old:4001"],
            ),
            former_member("c", "https://10.0.0.3:2380", &[]),
        ];
        let cases: [(&str, &str, Option<&[&str]>); 7] = [
            ("a=https://10.0.0.1:2380", "a", Some(&["https://10.0.0.1:2379"])),
            ("a=https://10.1.0.9:2380", "a", Some(&["https://10.1.0.9:2379"])),
            ("a=https://[::9]:2380", "a", Some(&["https://[::9]:2379"])),
            ("b=https://b.new:2380", "b", Some(&["https://127.0.0.1:2379", "https://b.new:4001"])),
            ("c=https://10.0.0.3:2380", "c", None),
            ("x=http://localhost:2380", "x", Some(&["http://localhost:2379"])),
            ("x=http://127.0.0.1:1,y=http://127.0.0.1:2", "x", None),
        ];
        for (initial, name, expected) in cases {
            let initial_cluster = InitialCluster::parse(initial).unwrap();
            let cluster = NewCluster::new(initial_cluster, "t", &Sha256Digest::of(b"")).unwrap();
            let urls = client_urls(&cluster, cluster.member(name).unwrap(), &former_members);
            let expected = expected.map(|urls| urls.iter().map(ToString::to_string).collect());
            assert_eq!(urls, expected, "{initial}");
        }

        let joins_for = |initial: &str| {
            let initial = InitialCluster::parse(initial).unwrap();
            let cluster = NewCluster::new(initial, "t", &Sha256Digest::of(b"")).unwrap();
            member_add_commands(&cluster, &former_members)
                .into_iter()
                .map(|join| join.command)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            joins_for("a=https://10.0.0.1:2380"),
            [
                "etcdctl --endpoints https://10.0.0.1:2379 member add b --learner --peer-urls \
                 https://b.old:2380",
                "etcdctl --endpoints https://10.0.0.1:2379 member add c --learner --peer-urls \
                 https://10.0.0.3:2380",
            ]
        );
        for initial in ["x=http://localhost:2380", "a=https://10.0.0.1:2380,b=https://b.old:2380"] {
            assert!(joins_for(initial).is_empty(), "{initial}");
        }

        let urls = ["https://etcd-0.etcd:2379".to_owned(), "unix://x:0".to_owned()];
        assert_eq!(listen_urls(&urls), "https://0.0.0.0:2379,unix://x:0");
    }

    #[test]
    fn directory_that_is_named_after_its_member_is_renamed() {
        let cases = [
            ("/var/lib/etcd/etcd-1.etcd", "etcd-1", "/var/lib/etcd/b.etcd"),
            ("/srv/a/data/wal_a", "a", "/srv/b/data/wal_b"),
            ("/var/lib/etcd-10", "etcd-1", "/var/lib/etcd-10"),
            ("/var/lib/etcd", "etcd", "/var/lib/etcd"),
            ("/var/lib/etcd/default", "default", "/var/lib/etcd/default"),
        ];
        for (path, name, expected) in cases {
            assert_eq!(rename_member_in(path, name, "b"), expected);
        }
    }
}
