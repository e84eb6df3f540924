//! Finds this host's member, and the credentials with which a snapshot can be taken from it.

use std::path::PathBuf;
use std::time::Duration;

use etcdr_backup::save::host_files::needs::{self, Need};
use etcdr_node::Client;
use etcdr_platform::detect::{Detection, MemberSearch, detect};
use etcdr_platform::external_etcd::ExternalEtcd;
use etcdr_platform::member::LocalMember;
use etcdr_platform::saved::HostView;
use etcdr_platform::systemd::units::{UnitProblem, UnitSearch};
use etcdr_schemas::config::Config;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::{ClusterId, Diagnose as _, ExitCode, MemberId, Revision};
use etcdr_setup::Error as SetupError;
use etcdr_setup::settings::Settings;

use super::error::refusal;
use super::installed::Installed;
use super::{EtcdAccess, Request};
use crate::Error;

const SNAPSHOT_FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(10);

/// The member, as it answered with credentials that may take a snapshot.
#[derive(Debug, Clone)]
pub(super) struct ProvedMember {
    pub(super) access: EtcdAccess,
    pub(super) cluster_id: ClusterId,
    pub(super) member_id: MemberId,
    pub(super) revision: Revision,
    pub(super) members: Vec<Member>,
    /// The files that its data needs, as far as a few keys show.
    pub(super) needs: Vec<Need>,
}

impl ProvedMember {
    pub(super) const fn ids(&self) -> (ClusterId, MemberId) {
        (self.cluster_id, self.member_id)
    }
}

/// What this host has to do with the etcd to back up.
pub(super) enum HostRole {
    /// A static pod, a unit or a container runs a member.
    Member(Box<LocalMember>),
    /// Its API server uses that etcd.
    Client(ExternalEtcd),
    /// Only the flags describe the member.
    Unknown,
}

impl HostRole {
    pub(super) fn member(&self) -> Option<&LocalMember> {
        if let Self::Member(member) = self { Some(member) } else { None }
    }

    /// Returns the host files that a replacement needs.
    pub(super) fn host_files(&self) -> Option<Vec<PathBuf>> {
        match self {
            Self::Member(member) => Some(member.profile.existing_host_files()),
            Self::Client(etcd) => {
                Some(etcd.host_files.iter().filter(|path| path.exists()).cloned().collect())
            }
            Self::Unknown => None,
        }
    }

    /// Returns the ways to connect, best first.
    fn candidates(&self, given: &EtcdAccess) -> Vec<EtcdAccess> {
        let Self::Client(etcd) = self else { return candidates(given, self.member()) };
        let endpoints = given.endpoint.clone().map_or(etcd.endpoints.clone(), |it| vec![it]);
        let with_endpoint = |endpoint| EtcdAccess {
            endpoint: Some(endpoint),
            cacert: given.cacert.clone().or_else(|| etcd.cacert.clone()),
            certificate: given.certificate.clone().or_else(|| etcd.certificate.clone()),
            login: given.login.clone(),
        };
        endpoints.into_iter().map(with_endpoint).collect()
    }
}

/// Finds the static pod or the unit that runs etcd, or else the API server that uses it.
pub(super) fn find(
    request: &Request,
    installed: Option<&Installed>,
    host_name: &str,
) -> Result<HostRole, Error> {
    let endpoint =
        request.etcd.endpoint.as_deref().or(installed.map(|it| &*it.config.etcd.endpoint));
    let find_with_unit = |name: Option<&str>| {
        let search = MemberSearch {
            manifests: name.is_none().then_some(&request.manifests),
            units: Some(UnitSearch { name, data_dir: None, endpoint }),
            ..MemberSearch::new(host_name)
        };
        detect(search, HostView::OnDisk)
    };
    let Detection { mut member, problem } = find_with_unit(request.unit.as_deref())?;
    if let (Some(UnitProblem::Ambiguous(names)), Some(endpoint)) = (&problem, endpoint) {
        let mut members = names.iter().filter_map(|name| find_with_unit(Some(name)).ok()?.member);
        member = members.find(|member| member.platform.may_serve(endpoint, host_name));
    }
    if let Some(member) = member {
        return Ok(HostRole::Member(Box::new(member)));
    }
    let is_wanted = |etcd: &ExternalEtcd| {
        endpoint.is_none_or(|endpoint| etcd.endpoints.iter().any(|used| used == endpoint))
    };
    if request.unit.is_none()
        && let Some(etcd) = ExternalEtcd::read(&request.manifests, host_name, None)?
        && is_wanted(&etcd)
    {
        return Ok(HostRole::Client(etcd));
    }

    let reason = match problem {
        Some(problem @ UnitProblem::Ambiguous(_)) => {
            let next = "Run the command again with the unit of the cluster to back up.";
            return Err(refusal(ExitCode::Usage, problem, next));
        }
        _ if endpoint.is_some() && request.unit.is_none() => return Ok(HostRole::Unknown),
        Some(problem) => problem.to_string(),
        None => "this host has neither kubeadm's etcd.yaml nor an etcd that root manages".into(),
    };
    let next = "Run this on an etcd host. To describe the member yourself, pass --endpoint, and \
                --cacert, --cert and --key if etcd uses TLS.";
    Err(refusal(ExitCode::NotCovered, reason, next))
}

/// Returns the ways to connect to `member`, best first. A server certificate is the last resort.
pub(super) fn candidates(given: &EtcdAccess, member: Option<&LocalMember>) -> Vec<EtcdAccess> {
    let Some(member) = member else { return vec![given.clone()] };
    let mut endpoints = member.profile.client_urls.clone();
    endpoints.sort_by_key(|url| !url.contains("//127.0.0.1:"));

    let pair = |prefix: &str| {
        let path = |name: &str| member.setting_path(&format!("{prefix}{name}"));
        path("cert-file").zip(path("key-file"))
    };
    let for_clients = member.profile.client_certificate.clone();
    let mut certificates: Vec<_> = match &given.certificate {
        Some(given) => vec![Some(given.clone())],
        None => [for_clients, pair("peer-"), pair("")].into_iter().flatten().map(Some).collect(),
    };
    certificates.dedup();
    let cacert = given.cacert.clone().or_else(|| member.setting_path("trusted-ca-file"));

    let mut found = Vec::new();
    for endpoint in given.endpoint.clone().map_or(endpoints, |given| vec![given]) {
        let plain = EtcdAccess { endpoint: Some(endpoint.clone()), ..given.clone() };
        if !endpoint.starts_with("https") {
            found.push(plain);
            continue;
        }
        // etcd asks for a client certificate only if it has a CA to check it with.
        let none = (given.certificate.is_none() && cacert.is_none()).then_some(None);
        let with =
            |certificate| EtcdAccess { certificate, cacert: cacert.clone(), ..plain.clone() };
        found.extend(none.into_iter().chain(certificates.clone()).map(with));
    }
    found
}

/// Connects to the member. The installed settings are preferred to the detected ones, and must
/// belong to the same cluster.
pub(super) async fn connect(
    given: &EtcdAccess,
    role: &HostRole,
    installed: Option<&Installed>,
    host_name: &str,
) -> Result<ProvedMember, Error> {
    let (detected, member) = (role.candidates(given), role.member());
    let Some(installed) = installed else { return prove(detected).await };

    let (given, current) = (given.clone(), installed.etcd_access());
    let is_served = |url: &String| member.is_none_or(|it| it.platform.may_serve(url, host_name));
    let kept = EtcdAccess {
        endpoint: given.endpoint.or(current.endpoint.filter(is_served)),
        cacert: given.cacert.or(current.cacert),
        certificate: given.certificate.or(current.certificate),
        login: given.login.or(current.login),
    };
    let proved = prove([role.candidates(&kept), detected].concat()).await?;

    let old = &installed.config.etcd.endpoint;
    let new = proved.access.endpoint.as_deref().unwrap_or_default();
    if installed.is_restored || old == new {
        return Ok(proved);
    }
    let is_same_cluster = match prove(vec![installed.etcd_access()]).await {
        Ok(current) => current.cluster_id == proved.cluster_id,
        // Clusters that share a host have different ports.
        Err(_) => old.rsplit(':').next() == new.rsplit(':').next(),
    };
    if !is_same_cluster {
        return Err(installed.refuse_other_target(&format!("the agent backs up {old}, not {new}")));
    }
    Ok(proved)
}

/// Returns the first candidate with which etcd starts to send a snapshot.
async fn prove(candidates: Vec<EtcdAccess>) -> Result<ProvedMember, Error> {
    let mut first_error = None;
    for access in candidates {
        match Box::pin(request_snapshot(access)).await {
            Ok(proved) => return Ok(proved),
            Err(error) => drop(first_error.get_or_insert(error)),
        }
    }
    let error = first_error.unwrap_or(Error::Setup(SetupError::NoEtcd));
    let next = "Make sure that etcd is running. If it needs other credentials, pass --cacert, \
                --cert and --key, or --user and --password-file.";
    Err(refusal(error.exit_code(), error, next))
}

async fn request_snapshot(access: EtcdAccess) -> Result<ProvedMember, Error> {
    let mut config = Config::default();
    let text = |path: &PathBuf| path.display().to_string();
    let etcd = &mut config.etcd;
    etcd.endpoint = access.endpoint.clone().unwrap_or_default();
    etcd.cacert = access.cacert.as_ref().map(text);
    (etcd.cert, etcd.key) = access.certificate.as_ref().map(|(a, b)| (text(a), text(b))).unzip();
    (etcd.user, etcd.password_file) =
        access.login.as_ref().map(|(a, b)| (a.clone(), text(b))).unzip();

    let client = Client::connect(&Settings { config, ..Settings::default() }.own_member()?).await?;
    let status = client.status().await?;
    client.snapshot(SNAPSHOT_FIRST_BYTES_TIMEOUT).await?;
    let members = client.member_list(false).await?;
    let needs = needs::of_cluster(&client).await?;
    let (cluster_id, revision) = (status.cluster_id, status.revision);
    Ok(ProvedMember { access, cluster_id, member_id: status.member_id, revision, members, needs })
}
