//! Reads everything that an installation depends on, without changing anything.

use std::fs;
use std::path::{Path, PathBuf};

use etcdr_repository::{Location, Recipients, SigningKey, read_secret_file};
use etcdr_schemas::ExitCode;
use etcdr_schemas::config::Config;

use super::access::Access;
use super::error::refusal;
use super::member::{self, ProvedMember};
use super::{Context, Request};
use crate::Error;
use crate::backup::host_files;
use crate::recovery::recover::LocalMember;
use crate::setup::settings::Settings;
use crate::systemd::{run_program, unit_using_port};

pub(super) const AGENT_UNIT: &str = "etcdr-agent.service";
pub(super) const PROGRAM_PATH: &str = "/usr/local/bin/etcdr";
const MAX_SECRET_BYTES: u64 = 64 << 10;
const KUBEADM_FILES: [&str; 6] = [
    "pki",
    "admin.conf",
    "super-admin.conf",
    "controller-manager.conf",
    "scheduler.conf",
    "kubelet.conf",
];
const KUBELET_FILES: [&str; 4] =
    ["config.yaml", "instance-config.yaml", "kubeadm-flags.env", "pki"];

/// The facts about this host, and the contents of the files that the request names.
pub(super) struct HostFacts {
    /// The static pod or the unit, or `None` if only the flags describe the member.
    pub(super) runner: Option<LocalMember>,
    pub(super) member: ProvedMember,
    /// The value of `files`.
    pub(super) host_files: Vec<PathBuf>,
    /// The agent's view of the file system, or `None` if it needs no private file.
    pub(super) access: Option<Access>,
    pub(super) location: Location,
    pub(super) recipients: Vec<String>,
    pub(super) credentials: Option<Vec<u8>>,
    /// The contents of the secret and the public key file.
    pub(super) signing_keys: Option<(Vec<u8>, String)>,
    /// The unit that has the default HTTP port, and the address to use instead.
    pub(super) other_http_address: Option<(String, String)>,
    /// This program, or `None` if a package provides it and the units.
    pub(super) program: Option<Vec<u8>>,
}

pub(super) async fn read_host(
    request: &Request,
    context: &Context<'_>,
) -> Result<HostFacts, Error> {
    check_host(context).await?;
    let recipients = Recipients::parse_or_read(&request.recipients)?.texts().to_vec();
    let location = read_location(request, context)?;
    let credentials = request.credentials.as_deref().map(read_secret).transpose()?;
    let read_keys = |path: &Path| {
        let secret = read_secret(path)?;
        Ok::<_, Error>((secret, SigningKey::read(path)?.public_key_file()?))
    };
    let signing_keys = request.signing_key.as_deref().map(read_keys).transpose()?;

    let runner = member::find(request, &context.host_name)?;
    let member = member::prove(member::candidates(&request.etcd, runner.as_ref())).await?;
    let saved = runner.as_ref().filter(|_| !request.omits_host_files);
    let host_files = saved.map(|it| select_host_files(it, &request.manifests)).unwrap_or_default();

    let etcd = member.access.clone();
    let certificate = etcd.certificate.into_iter().flat_map(<[PathBuf; 2]>::from);
    let mut needed: Vec<_> = host_files::collect(&host_files).files.into_keys().collect();
    needed.extend(host_files.iter().cloned().chain(certificate).chain(etcd.cacert));
    needed.extend(etcd.login.map(|(_, file)| file).into_iter().chain(request.store_cacert.clone()));

    let is_packaged = Path::new("/usr/lib/systemd/system").join(AGENT_UNIT).exists();
    Ok(HostFacts {
        access: Access::read(&needed),
        other_http_address: find_other_http_address(),
        program: (!is_packaged).then(|| fs::read("/proc/self/exe")).transpose()?,
        runner,
        member,
        host_files,
        location,
        recipients,
        credentials,
        signing_keys,
    })
}

async fn check_host(context: &Context<'_>) -> Result<(), Error> {
    let (reason, next) = if !context.is_root {
        ("this command must run as root", "Run it again with sudo.")
    } else if context.ignores_systemd || !Path::new("/run/systemd/system").is_dir() {
        ("this host does not run systemd", "Run `etcdr agent` under this host's service manager.")
    } else if context.agent.status().await.is_ok()
        && run_program("systemctl", &["is-active", AGENT_UNIT]).await.is_err()
    {
        (
            "another agent already runs on this host, such as the Helm chart's",
            "Keep that agent, or uninstall it first. `etcdr status` shows whether it works.",
        )
    } else {
        return Ok(());
    };
    Err(refusal(ExitCode::NotCovered, reason, next))
}

fn read_location(request: &Request, context: &Context<'_>) -> Result<Location, Error> {
    let mut settings = Settings::default();
    settings.config.repository.url.clone_from(&request.repository);
    let location = settings.location()?.absolute();

    let (reason, next) = if location.is_local() {
        return Ok(location);
    } else if request.prunes {
        (
            "--prune needs credentials that can delete, which do not belong on an etcd host",
            "Remove --prune. The output then shows how to prune from another host.",
        )
    } else if request.credentials.is_none() && context.has_credential_variables {
        (
            "the agent would not inherit the credentials in this shell's variables",
            "Write them to a file as NAME=value lines, and pass it with --credentials.",
        )
    } else {
        return Ok(location);
    };
    Err(refusal(ExitCode::Usage, reason, next))
}

/// Reads a file that is to be copied to this host, which must not hold a decryption key.
fn read_secret(path: &Path) -> Result<Vec<u8>, Error> {
    let content = read_secret_file(path, MAX_SECRET_BYTES).map_err(|source| Error::Local {
        what: format!("cannot read {}", path.display()),
        source,
    })?;
    if String::from_utf8_lossy(&content).contains("AGE-SECRET-KEY-") {
        let reason = format!("{} contains a decryption key", path.display());
        return Err(refusal(ExitCode::Usage, reason, "Keep the decryption key off etcd hosts."));
    }
    Ok(content)
}

/// Returns the paths from which a snapshot finds all that a replacement machine needs.
fn select_host_files(runner: &LocalMember, manifests: &Path) -> Vec<PathBuf> {
    if let Some(unit) = runner.unit() {
        let client = unit.etcdctl_certificate.clone().into_iter().flat_map(<[PathBuf; 2]>::from);
        let listed = unit.definition_files.iter().take(1).cloned().chain(client);
        return listed.filter(|it| it.exists()).collect();
    }
    let kubernetes = manifests.parent().unwrap_or(manifests);
    let own = KUBEADM_FILES.map(|name| kubernetes.join(name));
    let kubelet = KUBELET_FILES.map(|name| Path::new("/var/lib/kubelet").join(name));
    [manifests.to_owned()].into_iter().chain(own).chain(kubelet).filter(|it| it.exists()).collect()
}

fn find_other_http_address() -> Option<(String, String)> {
    let unit = unit_using_port(&Config::default().agent.http)?;
    let mut addresses = (2384..2400).map(|port| format!("127.0.0.1:{port}"));
    Some((unit, addresses.find(|it| unit_using_port(it).is_none()).unwrap_or_default()))
}
