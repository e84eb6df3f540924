//! Finds the certificates of a control-plane host that have expired, or that lack its address.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_node::CertificateScope;
use etcdr_repository::HostFile;
use serde_json::Value;

use super::pods::StaticPods;
use crate::platform::kubeadm::host::Host;
use crate::platform::relocation::{Move, MoveObstacle, text_of};
use crate::support::go_yaml;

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
    let etcd_ca = host.etcd.host_path_from_flag("trusted-ca-file");
    let etcd_ca = etcd_ca.as_deref().filter(|path| path.ends_with("etcd/ca.crt"));
    let named = etcd_ca.and_then(|path| path.ancestors().nth(2));
    named.map_or_else(|| pods.kubernetes_dir().join("pki"), Path::to_owned)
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
        due.extend(examine_kubeconfig(name, pods.kubernetes_dir(), planned)?);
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
    let path = |field: &str| Some(directory.join(user[field].as_str()?));

    let (pem, file, key_path) = match path("client-certificate").zip(path("client-key")) {
        // A kubelet that rotates its certificate keeps it in a file of its own.
        Some((certificate, key)) => {
            let Some(file) = planned.read(&certificate)? else { return Ok(None) };
            (text_of(&file), file, Some(key))
        }
        None => (embedded(&user, "client-certificate-data").unwrap_or_default(), config, None),
    };
    let found = examine(pem.as_bytes(), planned);
    Ok(found.map(|(names, is_expired)| DueCertificate {
        name,
        authority: "ca",
        file,
        key_path,
        names,
        is_expired,
    }))
}

/// Returns the names of a certificate that is due, and whether it has expired.
fn examine(pem: &[u8], planned: &Move<'_>) -> Option<(Vec<String>, bool)> {
    let CertificateScope { expires_at, names, .. } = CertificateScope::from_pem(pem)?;
    let is_expired = expires_at < planned.now.timestamp();
    let lacks_address =
        names.contains(&planned.from.to_string()) && !names.contains(&planned.to.to_string());
    (is_expired || lacks_address).then_some((names, is_expired))
}

/// Returns the credentials in one of kubeadm's kubeconfigs, each of which has one user.
pub(super) fn first_user(kubeconfig: &str) -> Value {
    let config: Value = go_yaml::parse(kubeconfig).unwrap_or_default();
    config["users"][0]["user"].clone()
}

pub(super) fn embedded(user: &Value, field: &str) -> Option<String> {
    String::from_utf8(STANDARD.decode(user[field].as_str()?).ok()?).ok()
}
