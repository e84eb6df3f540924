//! Finds the platform that runs a host's member.

use std::path::{Path, PathBuf};

use etcdr_node::ConnectOptions;
use etcdr_repository::HostFile;
use etcdr_setup::settings::Settings;

pub use super::kubeadm::host::MANIFESTS;
use super::kubeadm::pods::StaticPods;
use super::layout::HostLayout;
use super::member::LocalMember;
use super::observed::record::{Record, is_record};
use super::saved::HostView;
use super::systemd::search::{find_unit, saved_unit};
use super::systemd::units::{Unit, UnitProblem, UnitSearch, is_systemd_running};
use super::unmanaged::{default_data_dir, guess_server};
use super::{SavedFiles, k3s, kubeadm, observed, systemd};
use crate::Error;

const UNUSED_UNIT: &str =
    "it has no settings and no data. If it runs this member, name it with --unit";

/// The places in which to look for a member.
#[derive(Clone, Copy)]
pub struct MemberSearch<'a> {
    /// The name that a member has by default.
    pub host_name: &'a str,
    /// The directory of the static pod manifests, or `None` to ignore static pods.
    pub manifests: Option<&'a Path>,
    /// The criteria for a unit, or `None` to ignore systemd.
    pub units: Option<UnitSearch<'a>>,
    /// The settings whose etcd credentials take precedence where a platform provides none.
    pub settings: Option<&'a Settings>,
    /// The record of this host's member, which takes precedence over its other files.
    pub record: Option<&'a Record>,
}

/// What the operator has said about this host's member.
#[derive(Clone, Copy)]
pub struct MemberHints<'a> {
    /// The directory of the static pod manifests.
    pub manifests: &'a Path,
    /// The systemd unit that runs etcd.
    pub unit: Option<&'a str>,
    /// The member's data directory.
    pub data_dir: Option<&'a Path>,
    /// `true` to treat this host as one without systemd.
    pub is_offline: bool,
}

/// The result of a search.
pub struct Detection {
    /// This host's member, if one was found.
    pub member: Option<LocalMember>,
    /// The reason why a unit that may run etcd cannot be used.
    pub problem: Option<UnitProblem>,
}

impl<'a> MemberSearch<'a> {
    /// Returns a search of this host.
    pub fn on_this_host(
        host_name: &'a str,
        settings: &'a Settings,
        hints: MemberHints<'a>,
    ) -> Self {
        let MemberHints { manifests, unit: name, data_dir, is_offline } = hints;
        let endpoint = Some(settings.config.etcd.endpoint.as_str());
        let units = if !is_offline && is_systemd_running() {
            Some(UnitSearch { name, data_dir, endpoint })
        } else {
            None
        };

        Self {
            host_name,
            manifests: Some(manifests),
            units,
            settings: Some(settings),
            record: None,
        }
    }

    /// Returns a search of the default places.
    pub fn new(host_name: &'a str) -> Self {
        let manifests = Some(Path::new(MANIFESTS));
        Self {
            host_name,
            manifests,
            units: Some(UnitSearch::default()),
            settings: None,
            record: None,
        }
    }
}

/// Returns the member that a host's files describe. This is the only place that tells platforms
/// apart.
pub fn detect(search: MemberSearch<'_>, mut view: HostView<'_>) -> Result<Detection, Error> {
    match find_record(search, &mut view)? {
        Some(record) => {
            let member = observed::member(record, &configured_credentials(search)?);
            Ok(Detection { member: Some(member), problem: None })
        }
        None => detect_platform(search, view),
    }
}

/// Returns the record that describes the member, unless the operator has named another unit.
fn find_record(search: MemberSearch<'_>, view: &mut HostView<'_>) -> Result<Option<Record>, Error> {
    let Some(units) = search.units else { return Ok(None) };
    let record = match view {
        HostView::Saved(files) => Record::find(files)?,
        HostView::Restored { saved: Some(saved), .. } if search.record.is_none() => {
            // A replacement machine may have been set up in another way than the saved host.
            if let Some(record) = Record::find(&saved.files)?
                && !names_other_unit(units, &record)
                && is_set_up(search) != Some(true)
            {
                Some(record.on_this_host())
            } else {
                saved.files.retain(|file| !is_record(file));
                None
            }
        }
        HostView::OnDisk | HostView::Restored { .. } => search.record.cloned(),
    };

    let Some(record) = record else { return Ok(None) };
    if names_other_unit(units, &record) {
        return Ok(None);
    }
    Ok(Some(record.with_data_dir(units.data_dir)))
}

fn names_other_unit(units: UnitSearch<'_>, record: &Record) -> bool {
    units.name.is_some_and(|name| !record.has_unit(name))
}

/// Returns whether this host's disk has a member's settings, or `None` if that cannot be read.
pub fn is_set_up(search: MemberSearch<'_>) -> Option<bool> {
    let member = detect_platform(search, HostView::OnDisk).ok()?.member;
    Some(member.is_some_and(|member| member.profile.is_configured))
}

fn configured_credentials(search: MemberSearch<'_>) -> Result<ConnectOptions, Error> {
    match search.settings {
        Some(settings) => Ok(settings.own_member()?),
        None => Ok(ConnectOptions::new("")),
    }
}

fn detect_platform(search: MemberSearch<'_>, mut view: HostView<'_>) -> Result<Detection, Error> {
    let pods = search.manifests.map(StaticPods::new);
    if let Some(pods) = &pods {
        let host = match view {
            HostView::Saved(files) => kubeadm::saved_host(files),
            HostView::OnDisk => pods.host()?,
            HostView::Restored { staged, .. } => {
                pods.host()?.map(|host| kubeadm::with_staged_files(host, staged))
            }
        };
        if let Some(host) = host {
            return Ok(Detection { member: Some(kubeadm::member(&host, pods)), problem: None });
        }
    }

    let host_name = search.host_name;
    let mut server = None;
    let mut problem = None;
    if let Some(units) = search.units {
        match k3s::find_member(units, host_name, &mut view) {
            Ok(Some(member)) if member.profile.is_configured => {
                return Ok(Detection { member: Some(member), problem: None });
            }
            Ok(unconfigured) => server = unconfigured,
            Err(server_problem) => problem = Some(server_problem),
        }
        let has_server = server.is_some() || problem.is_some();

        match find_etcd_unit(units, host_name, &mut view, has_server) {
            Ok(Some(unit)) => {
                let member = systemd::member(unit, &configured_credentials(search)?);
                return Ok(Detection { member: Some(member), problem: None });
            }
            Ok(None) => {}
            Err(unit_problem) => problem = Some(unit_problem),
        }
    }

    if let HostView::Restored { saved: Some(saved), .. } = view
        && let Some(host) = &saved.host
        && let Some(pods) = &pods
    {
        return Ok(Detection { member: Some(kubeadm::member(host, pods)), problem });
    }
    Ok(Detection { member: server, problem })
}

/// Returns the unit of etcd that runs the member. `has_server` means that k3s or RKE2 is installed.
fn find_etcd_unit(
    units: UnitSearch<'_>,
    host_name: &str,
    view: &mut HostView<'_>,
    has_server: bool,
) -> Result<Option<Unit>, UnitProblem> {
    let unit = match view {
        HostView::OnDisk => units.find_on_host(host_name)?,
        HostView::Saved(files) => saved_unit(files, host_name, units.name),
        HostView::Restored { saved, keeps_unknown_files, .. } => {
            if units.name.is_none() && belongs_to_distribution(saved.as_ref()) {
                return Ok(None);
            }
            find_unit(units, host_name, saved, *keeps_unknown_files)?
        }
    };
    let Some(unit) = unit else { return Ok(None) };

    if is_in_use(&unit) {
        return Ok(Some(unit));
    }
    // A server may have etcd's package only for its drills.
    if has_server {
        return Ok(None);
    }
    if units.name.is_some() || is_backed_up(&unit, view, host_name) {
        return Ok(Some(unit));
    }
    Err(UnitProblem::Unusable { unit: unit.name, reason: UNUSED_UNIT.to_owned() })
}

/// Returns `true` if a unit has a member's settings, or has held data.
fn is_in_use(unit: &Unit) -> bool {
    unit.settings.has_peer_urls() || unit.settings.wal_dir().try_exists().unwrap_or(true)
}

/// Returns `true` if a unit may have run the member of the backups, and have lost its data since.
fn is_backed_up(unit: &Unit, view: &HostView<'_>, host_name: &str) -> bool {
    match view {
        HostView::OnDisk => false,
        HostView::Saved(_) => true,
        HostView::Restored { saved, members, .. } => {
            saved.as_ref().is_some_and(|saved| saved_unit(&saved.files, host_name, None).is_some())
                || members.is_empty()
                || members.iter().any(|member| member.name == unit.settings.name())
        }
    }
}

/// Returns `true` if a Kubernetes distribution runs the member, whatever units this host has.
fn belongs_to_distribution(saved: Option<&SavedFiles>) -> bool {
    guess_server(&default_data_dir(saved), saved).is_some()
        || saved.is_some_and(|saved| saved.host.is_some() || saved.is_from_other_host)
}

/// Returns the member that the host `host_name` ran when it saved `files`.
pub fn saved_member(
    files: &[HostFile],
    host_name: &str,
    unit: Option<&str>,
) -> Option<LocalMember> {
    let units = Some(UnitSearch { name: unit, ..UnitSearch::default() });
    let search = MemberSearch { units, ..MemberSearch::new(host_name) };
    detect(search, HostView::Saved(files)).ok()?.member
}

/// Returns the directories of a host whose member is unknown.
pub fn default_layout(manifests: &Path) -> HostLayout {
    StaticPods::new(manifests).layout()
}

/// Returns the data directory of the member that a platform runs on this host, if any.
pub fn own_data_dir() -> Option<PathBuf> {
    let member = detect(MemberSearch::new(""), HostView::OnDisk).ok()?.member?;
    Some(member.data_dir)
}

/// Returns the file of the token that the data of this host's member at `endpoint` needs, if any.
pub fn server_token_file(endpoint: &str) -> Option<PathBuf> {
    let member = detect(MemberSearch::new(""), HostView::OnDisk).ok()?.member?;
    let tokens = member.profile.tokens?;
    if member.platform.may_serve(endpoint, "") { Some(tokens.file) } else { None }
}

/// The defaults of the commands that read or write Kubernetes objects on a control-plane host.
#[derive(Debug, Clone)]
pub struct LocalControlPlane {
    /// The options for connecting to this host's member.
    pub connect: ConnectOptions,
    /// The API server's `EncryptionConfiguration`, if it has one.
    pub encryption_config: Option<PathBuf>,
    /// The administrator's kubeconfig, which may not exist.
    pub kubeconfig: PathBuf,
}

/// Returns this host's member, or `None` if this user can read none.
fn member_on_this_host() -> Option<LocalMember> {
    let mut search = MemberSearch::new("");
    if !is_systemd_running() {
        search.units = None;
    }
    detect(search, HostView::OnDisk).ok()?.member
}

/// Returns `true` if this host starts etcd on the data directory `path`.
pub fn is_data_dir_of_this_host(path: &Path) -> bool {
    // The directory itself may have been removed.
    let resolve = |path: &Path| {
        let in_parent = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
        path.canonicalize().ok().or_else(in_parent).unwrap_or_else(|| path.to_owned())
    };
    member_on_this_host().is_some_and(|member| resolve(&member.data_dir) == resolve(path))
}

impl LocalControlPlane {
    /// Returns the control plane on this host, or `None` if this user can read none.
    #[must_use]
    pub fn detect() -> Option<Self> {
        let member = member_on_this_host()?;
        let control_plane = member.profile.control_plane?;
        Some(Self {
            connect: member.connect,
            encryption_config: control_plane.encryption_config,
            kubeconfig: control_plane.kubeconfig,
        })
    }
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;
    use etcdr_repository::FileContent;
    use etcdr_schemas::manifest::Member;
    use etcdr_schemas::{MemberId, Revision, SnapshotId};

    use super::*;

    #[test]
    fn unit_without_settings_or_data_needs_the_backups_to_name_it() {
        let text = "[Service]\nExecStart=/bin/etcd --name=host --data-dir=/nonexistent";
        let (path, content) = ("/lib/systemd/system/etcd.service", FileContent::Bytes(text.into()));
        let files = vec![HostFile { path: path.into(), mode: 0o644, uid: 0, gid: 0, content }];
        let unit = saved_unit(&files, "host", None).unwrap();
        assert!(!is_in_use(&unit) && !is_backed_up(&unit, &HostView::OnDisk, "host"));

        // Whether the backups have the unit, and the members that they list.
        let cases: [(_, &[&str], _); 4] = [
            (false, &["container"], false),
            (false, &["container", "host"], true),
            (true, &["container"], true),
            (false, &[], true),
        ];
        for (has_unit, names, expected) in cases {
            let snapshot = SnapshotId::new(DateTime::UNIX_EPOCH, Revision(1), 1);
            let member = |name: &&str| Member {
                id: MemberId(1),
                name: (*name).to_owned(),
                peer_urls: Vec::new(),
                client_urls: Vec::new(),
                learner: false,
            };
            let view = HostView::Restored {
                saved: &mut has_unit.then(|| SavedFiles::of_move(snapshot, files.clone())),
                staged: &[],
                keeps_unknown_files: false,
                has_backups: true,
                members: &names.iter().map(member).collect::<Vec<_>>(),
            };
            assert_eq!(is_backed_up(&unit, &view, "host"), expected, "{has_unit} {names:?}");
        }
    }
}
