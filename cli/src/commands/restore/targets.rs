//! The flags that select the members to restore and their directories.

use std::path::PathBuf;

use etcdr_platform::this_host;
use etcdr_restore_engine::facts::FormerMember;
use etcdr_restore_engine::membership::{self, InitialCluster};
use etcdr_restore_engine::plan::Target;
use etcdr_restore_engine::restore::old_member;
use etcdr_schemas::{Notice, NoticeKind};

use crate::commands::agent::host_name;
use crate::context::{self, absolute_path};
use crate::exit::CliError;
use crate::failure::Result;

/// The flags that describe the new members, named as in `etcdutl snapshot restore`.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "New cluster")]
pub(super) struct TargetFlags {
    /// Restore one member into this data directory
    ///
    /// etcdr writes `DIR.etcdr-receipt.json` and `DIR.etcdr-receipt.txt` next to the data
    /// directory. These files describe the restore and give the exact command to start each member.
    ///
    /// Each start command in the receipt uses the client URLs that the member had in the snapshot.
    /// If the member has moved, etcdr replaces the host in these URLs with the host of the new peer
    /// URL, except in loopback URLs. Because a snapshot does not contain certificate paths, the
    /// command has uppercase placeholders for them, and the `placeholders` field explains what to
    /// fill in.
    ///
    /// A key can refer to a lease that is not in the snapshot. If a client updated such a key after
    /// the restore without changing its lease, every member would crash. To prevent this, etcdr
    /// creates each missing lease with a TTL of ten years, and lists these leases under
    /// `dangling_leases` in the restore receipt. The added leases do not change etcd's hash of the
    /// data (HashKV).
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,

    /// Restore all members, each into DIR/<name>. The members come from --initial-cluster
    ///
    /// `--all-members` writes all data directories on the local host, so you need to copy each
    /// directory to the host where its member will run. The output includes commands
    /// (`copy_commands`) that copy each directory to the same path on the destination host.
    #[arg(
        long,
        value_name = "DIR",
        requires = "initial_cluster",
        conflicts_with_all = ["wal_dir", "initial_advertise_peer_urls"]
    )]
    pub(super) all_members: Option<PathBuf>,

    /// Member name [default: the name in the replaced data directory, or this host's member in the
    /// snapshot, or `default`]
    ///
    /// If you omit `--name`, `--initial-advertise-peer-urls` and `--initial-cluster`, etcdr infers
    /// the member's name and peer URL as follows:
    ///
    /// - If you pass `--replace`, etcdr tries to read both values from the old data directory.
    ///
    /// - If you do not pass `--replace`, or if the values cannot be read, etcdr searches the
    ///   snapshot's member list for a peer URL that points to this host. If exactly one member
    ///   matches, etcdr uses that member's name and peer URL.
    ///
    /// The new cluster starts with only this member. To add the other members, run the commands
    /// listed in the `join_commands` field of the output.
    #[arg(long, value_name = "NAME")]
    pub(super) name: Option<String>,

    /// All members of the new cluster [default: only this member, which others can then join]
    #[arg(long, value_name = "a=URL,b=URL,…")]
    pub(super) initial_cluster: Option<String>,

    /// Cluster token [default: random, so that members of the old cluster cannot join]
    ///
    /// etcdr derives the new member IDs and the new cluster ID from the inputs of the restore, so
    /// the same inputs produce the same IDs on every host. This is true whether you restore the
    /// snapshot from the repository, from an exported file or from an imported copy of
    /// `member/snap/db`. The inputs are:
    ///
    /// - The cluster token and the member list.
    ///
    /// - The SHA-256 hash of the database that you restore from. Up to revision 1,000, its members
    ///   and its position in the Raft log count instead, so that the ID confirms no guess at a
    ///   value.
    ///
    /// - The amount by which the restore raises etcd's revision (`--bump-revision`).
    ///
    /// - The values of `--target-version`, `--keep-alarms` and all rebuild flags.
    ///
    /// The `content_sha256` field of the restore plan is a hash of all these inputs except the
    /// cluster token.
    ///
    /// If you restore two members from different snapshots or with different settings, they get
    /// different cluster IDs. The members then reject each other with `cluster ID mismatch` and do
    /// not elect a leader, which keeps them from serving inconsistent data.
    ///
    /// After a restore, etcd's `member add` and `--force-new-cluster` work as usual.
    #[arg(long, value_name = "TOKEN")]
    pub(super) initial_cluster_token: Option<String>,

    /// Peer URLs of this member; they must match --initial-cluster [default: inferred like --name,
    /// or http://localhost:2380]
    #[arg(long, value_name = "URL,…")]
    pub(super) initial_advertise_peer_urls: Option<String>,

    /// WAL directory of this member [default: inside the data directory]
    ///
    /// etcd can keep its WAL outside the data directory (`--wal-dir` or `ETCD_WAL_DIR`). If that
    /// WAL is still in place after a restore, etcd silently replays it over the restored data. To
    /// prevent this, pass `--wal-dir` so that etcdr moves the old WAL aside too. Without that flag,
    /// `--replace` fails if etcdr finds either of these signs that etcd was using a separate WAL
    /// directory:
    ///
    /// - The old data directory contains a database but no WAL.
    ///
    /// - The old data directory contains both a database and a WAL, but the WAL is older than the
    ///   database.
    ///
    /// To keep the new WAL inside the data directory, pass `--wal-dir DIR/member/wal` and remove
    /// the WAL directory setting from etcd's start command.
    #[arg(long, value_name = "DIR", conflicts_with = "all_members")]
    pub(super) wal_dir: Option<PathBuf>,
}

/// The default peer URL. Members on other hosts cannot reach it.
pub(super) const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// The membership of the new cluster, and the members that this restore writes.
pub(super) struct RestoreMembership {
    pub(super) cluster: InitialCluster,
    pub(super) targets: Vec<Target>,
    /// A notice about the member name or peer URL, if either was inferred rather than specified.
    pub(super) inferred_values_notice: Option<Notice>,
}

impl TargetFlags {
    /// Returns the absolute path of the directory written first: `--data-dir` or `--all-members`.
    pub(super) fn first_output_dir(&self) -> Result<PathBuf> {
        let dir = self
            .data_dir
            .as_ref()
            .or(self.all_members.as_ref())
            .ok_or_else(missing_data_dir_error)?;
        absolute_path(dir)
    }

    /// Determines the new cluster and the members to write.
    ///
    /// A name or peer URL that the flags omit is taken from the existing data directory if
    /// `replace` is set, or else from this host's entry in `snapshot_members`.
    pub(super) fn resolve_membership(
        &self,
        snapshot_members: &[FormerMember],
        replace: bool,
    ) -> Result<RestoreMembership> {
        if let (Some(root), Some(cluster)) = (&self.all_members, &self.initial_cluster) {
            let cluster = InitialCluster::parse(cluster)?;
            let targets = targets_for_all_members(&absolute_path(root)?, &cluster);
            return Ok(RestoreMembership { cluster, targets, inferred_values_notice: None });
        }

        let data_dir = absolute_path(self.data_dir.as_deref().ok_or_else(missing_data_dir_error)?)?;
        let wal_dir = self.wal_dir.as_deref().map(absolute_path).transpose()?;
        let specified_cluster =
            self.initial_cluster.as_deref().map(InitialCluster::parse).transpose()?;

        let replaced = replace.then(|| old_member(&data_dir, wal_dir.as_deref())).flatten();
        let inferred = match replaced.and_then(|replaced| replaced.member) {
            Some(member) => Some(("the replaced data directory", member)),
            None => self.find_local_member(snapshot_members).map(|member| ("the snapshot", member)),
        };
        // Ignore an inferred member that would not form a valid cluster.
        let inferred = inferred
            .filter(|(_, member)| InitialCluster::parse(&single_member_cluster(member)).is_ok());

        let only_name = specified_cluster.as_ref().and_then(|cluster| {
            let mut names = cluster.names();
            names.next().filter(|_| names.next().is_none())
        });
        let name = self.name.as_deref().or(only_name);
        let name = name.or(inferred.as_ref().map(|(_, member)| member.name.as_str()));
        let name = name.unwrap_or("default").to_owned();

        let advertise = self.initial_advertise_peer_urls.as_deref();
        let urls: Vec<String> = match (advertise, &inferred) {
            (Some(urls), _) => urls.split(',').map(str::to_owned).collect(),
            (None, Some((_, member))) => member.peer_urls.clone(),
            (None, None) => vec![DEFAULT_PEER_URL.to_owned()],
        };

        let origin = inferred.as_ref().map(|(origin, _)| *origin);
        let note = self.inferred_member_notice(&name, &urls, origin, only_name.is_some());

        let member = FormerMember { name, peer_urls: urls, client_urls: Vec::new() };
        let cluster = specified_cluster
            .map_or_else(|| InitialCluster::parse(&single_member_cluster(&member)), Ok)?;
        let advertise = advertise.map(membership::parse_urls).transpose()?;
        let target = Target { name: member.name, data_dir, wal_dir, advertise };
        Ok(RestoreMembership { cluster, targets: vec![target], inferred_values_notice: note })
    }

    /// Returns the snapshot's member whose peer URL points to this host, if there is exactly one.
    fn find_local_member(&self, snapshot_members: &[FormerMember]) -> Option<FormerMember> {
        let has_matching_name = |member: &&FormerMember| {
            !member.name.is_empty() && self.name.as_ref().is_none_or(|name| *name == member.name)
        };
        let host_name = host_name();
        let is_on_this_host = |member: &&FormerMember| {
            member.peer_urls.iter().any(|url| this_host::has_url(&host_name, url))
        };

        let mut candidates =
            snapshot_members.iter().filter(has_matching_name).filter(is_on_this_host);
        candidates.next().filter(|_| candidates.next().is_none()).cloned()
    }

    /// Returns a notice about a member name or peer URL that was not specified on the command line.
    ///
    /// `origin` describes where the values were inferred from. `is_only_member` is `true` if
    /// `--initial-cluster` lists a single member, which then provides the name.
    fn inferred_member_notice(
        &self,
        name: &str,
        urls: &[String],
        origin: Option<&str>,
        is_only_member: bool,
    ) -> Option<Notice> {
        let has_name = self.name.is_some() || is_only_member;
        let urls = urls.join(",");
        let has_urls = self.initial_cluster.is_some() || self.initial_advertise_peer_urls.is_some();

        match (origin, has_name, has_urls) {
            (_, true, true) | (None, _, true) => None,
            (Some(origin), true, false) => Some(
                NoticeKind::RestoreMemberInferred
                    .with(format!("Using the peer URL from {origin}: {urls}.")),
            ),
            (Some(origin), false, true) => Some(
                NoticeKind::RestoreMemberInferred
                    .with(format!("Using the member name from {origin}: {name}.")),
            ),
            (Some(origin), false, false) => Some(NoticeKind::RestoreMemberInferred.with(format!(
                "Using the member name and peer URL from {origin}: {name}, {urls}."
            ))),
            (None, _, false) => Some(NoticeKind::RestoreLocalPeerUrl.with(format!(
                "The peer URL of {name} is {urls}, so members on other hosts cannot join. To let \
                 them join, pass --initial-advertise-peer-urls URL."
            ))),
        }
    }

    /// Returns the value of `--initial-cluster-token`, or a new random token.
    pub(super) fn cluster_token_or_random(&self) -> Result<String> {
        match &self.initial_cluster_token {
            Some(token) => Ok(token.clone()),
            None => Ok(format!("etcdr-{}", context::random_hex::<8>()?)),
        }
    }
}

fn missing_data_dir_error() -> CliError {
    CliError::usage("no target directory specified", "Pass --data-dir DIR or --all-members DIR.")
}

/// Formats the `--initial-cluster` value for a cluster that consists only of `member`.
fn single_member_cluster(member: &FormerMember) -> String {
    let pairs: Vec<_> =
        member.peer_urls.iter().map(|url| format!("{}={url}", member.name)).collect();
    pairs.join(",")
}

/// Returns a target for each member of `cluster`, in a subdirectory of `root` named after it.
fn targets_for_all_members(root: &std::path::Path, cluster: &InitialCluster) -> Vec<Target> {
    let names = cluster.names();
    names
        .map(|name| Target {
            name: name.to_owned(),
            data_dir: root.join(name),
            wal_dir: None,
            advertise: None,
        })
        .collect()
}
