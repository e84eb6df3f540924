//! Finds the certificates of a control-plane host that have expired, or that lack its address.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_node::CertificateScope;
use etcdr_repository::HostFile;
use etcdr_setup::support::go_yaml;
use serde_json::Value;

use super::pods::StaticPods;
use crate::kubeadm::host::Host;
use crate::relocation::{Move, MoveObstacle, text_of};

/// kubeadm's leaf certificates, each with its CA, as paths in `pki` without an extension.
const LEAVES: [(&str, &str); 7] = [
    ("apiserver", "ca"),
    ("apiserver-kubelet-client", "ca"),
    ("apiserver-etcd-client", "etcd/ca"),
    ("front-proxy-client", "front-proxy-ca"),
    ("etcd/server", "etcd/ca"),
    ("etcd/peer", "etcd/ca"),
    ("etcd/healthcheck-client", "etcd/ca"),
];
pub(super) const KUBECONFIGS: [&str; 5] =
    ["admin", "super-admin", "controller-manager", "scheduler", "kubelet"];

/// A certificate that kubeadm must issue again.
pub(super) struct DueCertificate {
    /// Its entry in [`LEAVES`] or [`KUBECONFIGS`].
    pub(super) name: &'static str,
    pub(super) authority: &'static str,
    /// The file that contains it.
    pub(super) file: HostFile,
    /// The file of its key, or `None` if `file` is a kubeconfig that embeds both.
    pub(super) key_path: Option<PathBuf>,
    pub(super) names: Vec<String>,
    pub(super) is_expired: bool,
}

/// Returns the directory of the certificates, as the manifests name it.
pub(super) fn pki_dir(host: &Host, pods: &StaticPods) -> PathBuf {
    if let Some(etcd_ca) = host.etcd.host_path_from_flag("trusted-ca-file")
        && etcd_ca.ends_with("etcd/ca.crt")
        && let Some(directory) = etcd_ca.ancestors().nth(2)
    {
        return directory.to_owned();
    }
    pods.kubernetes_dir().join("pki")
}

/// Returns the certificates that must be issued again.
pub(super) fn find_due(
    host: &Host,
    pods: &StaticPods,
    planned: &Move<'_>,
) -> Result<Vec<DueCertificate>, MoveObstacle> {
    let pki = pki_dir(host, pods);
    let mut due = Vec::new();
    for (name, authority) in LEAVES {
        if let Some(file) = planned.read(&pki.join(format!("{name}.crt")))?
            && let Some((names, is_expired)) = examine(text_of(&file).as_bytes(), planned)
        {
            let key_path = Some(pki.join(format!("{name}.key")));
            due.push(DueCertificate { name, authority, file, key_path, names, is_expired });
        }
    }

    for name in KUBECONFIGS {
        if let Some(certificate) = examine_kubeconfig(name, pods.kubernetes_dir(), planned)? {
            due.push(certificate);
        }
    }

    for path in host.certificates() {
        if let Some(file) = planned.read(&path)?
            && examine(text_of(&file).as_bytes(), planned).is_some()
            && due.iter().all(|known| known.file.path != file.path)
        {
            return Err(MoveObstacle::new(
                format!(
                    "{} has expired or lacks {}, and is not kubeadm's",
                    path.display(),
                    planned.to
                ),
                "Issue that certificate again, and put it and its key in place.",
            ));
        }
    }
    Ok(due)
}

fn examine_kubeconfig(
    name: &'static str,
    directory: &Path,
    planned: &Move<'_>,
) -> Result<Option<DueCertificate>, MoveObstacle> {
    let Some(config) = planned.read(&directory.join(format!("{name}.conf")))? else {
        return Ok(None);
    };
    let user = first_user(&text_of(&config));

    let (pem, file, key_path) = if let Some(certificate) = user["client-certificate"].as_str()
        && let Some(key) = user["client-key"].as_str()
    {
        // A kubelet that rotates its certificate keeps it in a file of its own.
        let Some(file) = planned.read(&directory.join(certificate))? else { return Ok(None) };
        (text_of(&file), file, Some(directory.join(key)))
    } else {
        (embedded(&user, "client-certificate-data").unwrap_or_default(), config, None)
    };

    let Some((names, is_expired)) = examine(pem.as_bytes(), planned) else { return Ok(None) };
    Ok(Some(DueCertificate { name, authority: "ca", file, key_path, names, is_expired }))
}

/// Returns the names of a certificate that is due, and whether it has expired.
fn examine(pem: &[u8], planned: &Move<'_>) -> Option<(Vec<String>, bool)> {
    let CertificateScope { expires_at, names, .. } = CertificateScope::from_pem(pem)?;
    let is_expired = expires_at < planned.now.timestamp();
    let lacks_address =
        names.contains(&planned.from.to_string()) && !names.contains(&planned.to.to_string());
    if !is_expired && !lacks_address {
        return None;
    }
    Some((names, is_expired))
}

/// Returns the credentials in one of kubeadm's kubeconfigs, each of which has one user.
pub(super) fn first_user(kubeconfig: &str) -> Value {
    let config: Value = go_yaml::parse(kubeconfig).unwrap_or_default();
    config["users"][0]["user"].clone()
}

pub(super) fn embedded(user: &Value, field: &str) -> Option<String> {
    let decoded = STANDARD.decode(user[field].as_str()?).ok()?;
    String::from_utf8(decoded).ok()
}
