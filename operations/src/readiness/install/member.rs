//! Finds this host's member, and the credentials with which a snapshot can be taken from it.

use std::path::PathBuf;
use std::time::Duration;

use etcdr_node::{Client, ConnectOptions};
use etcdr_schemas::config::Config;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::{ClusterId, Diagnose as _, ExitCode, Revision};

use super::error::refusal;
use super::installed::Installed;
use super::{EtcdAccess, Request};
use crate::Error;
use crate::recovery::recover::{LocalMember, Recovery};
use crate::setup::settings::Settings;
use crate::systemd::{UnitProblem, UnitSearch, serves_endpoint};

const SNAPSHOT_FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(10);

/// The member, as it answered with credentials that may take a snapshot.
#[derive(Debug, Clone)]
pub(super) struct ProvedMember {
    pub(super) access: EtcdAccess,
    pub(super) cluster_id: ClusterId,
    pub(super) revision: Revision,
    pub(super) members: Vec<Member>,
}

/// Returns the static pod or the unit that runs etcd, or `None` if the flags must describe it.
pub(super) fn find(
    request: &Request,
    installed: Option<&Installed>,
    host_name: &str,
) -> Result<Option<LocalMember>, Error> {
    if request.unit.is_none()
        && let Some(host) = Recovery::new(&request.manifests).host()?
    {
        return Ok(Some(LocalMember::from_kubeadm(&host)));
    }

    let endpoint =
        request.etcd.endpoint.as_deref().or(installed.map(|it| &*it.config.etcd.endpoint));
    let search = UnitSearch { name: request.unit.as_deref(), data_dir: None, endpoint };
    let mut found = search.find_on_host(host_name);
    if let (Err(UnitProblem::Ambiguous(names)), Some(endpoint)) = (&found, endpoint) {
        let read = |name: &String| {
            UnitSearch { name: Some(name), ..search }.find_on_host(host_name).ok()?
        };
        let serving =
            names.iter().filter_map(read).find(|it| serves_endpoint(it, endpoint, host_name));
        found = serving.map_or(found, |unit| Ok(Some(unit)));
    }
    let reason = match found {
        Ok(Some(unit)) => return Ok(Some(LocalMember::from_unit(unit, &ConnectOptions::new("")))),
        Err(problem @ UnitProblem::Ambiguous(_)) => {
            let next = "Run the command again with the unit of the cluster to back up.";
            return Err(refusal(ExitCode::Usage, problem, next));
        }
        _ if endpoint.is_some() && request.unit.is_none() => return Ok(None),
        Err(problem) => problem.to_string(),
        Ok(None) => "this host has neither kubeadm's etcd.yaml nor a unit that runs etcd".into(),
    };
    let next = "Run this on an etcd host. To describe the member yourself, pass --endpoint, and \
                --cacert, --cert and --key if etcd uses TLS.";
    Err(refusal(ExitCode::NotCovered, reason, next))
}

/// Returns the ways to connect to `member`, best first. A server certificate is the last resort.
pub(super) fn candidates(given: &EtcdAccess, member: Option<&LocalMember>) -> Vec<EtcdAccess> {
    let Some(member) = member else { return vec![given.clone()] };
    let unit = member.unit();
    let mut endpoints = unit
        .map_or_else(|| vec![member.connect.endpoint.clone()], |unit| unit.settings.client_urls());
    endpoints.sort_by_key(|url| !url.contains("//127.0.0.1:"));

    let pair = |prefix: &str| {
        let path = |name: &str| member.setting_path(&format!("{prefix}{name}"));
        path("cert-file").zip(path("key-file"))
    };
    let for_clients = match unit {
        Some(unit) => unit.etcdctl_certificate.clone(),
        None => member.connect.cert.clone().zip(member.connect.key.clone()),
    };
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
    member: Option<&LocalMember>,
    installed: Option<&Installed>,
    host_name: &str,
) -> Result<ProvedMember, Error> {
    let detected = candidates(given, member);
    let Some(installed) = installed else { return prove(detected).await };

    let (given, current) = (given.clone(), installed.etcd_access());
    let unit = member.and_then(LocalMember::unit);
    let is_served = |url: &String| unit.is_none_or(|unit| serves_endpoint(unit, url, host_name));
    let kept = EtcdAccess {
        endpoint: given.endpoint.or(current.endpoint.filter(is_served)),
        cacert: given.cacert.or(current.cacert),
        certificate: given.certificate.or(current.certificate),
        login: given.login.or(current.login),
    };
    let proved = prove([candidates(&kept, member), detected].concat()).await?;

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
    let error = first_error.unwrap_or(Error::NoEtcd);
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
    Ok(ProvedMember { access, cluster_id: status.cluster_id, revision: status.revision, members })
}
