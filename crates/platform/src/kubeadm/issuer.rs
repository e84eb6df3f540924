//! Has kubeadm issue certificates in a directory of their own. etcdr issues none itself.
//!
//! kubeadm's configuration is derived from the old certificates and the manifests. Unlike the
//! ConfigMap `kubeadm-config`, those also have the names that were added by hand.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use etcdr_node::CertificateScope;
use etcdr_repository::HostFile;
use etcdr_restore_engine::outfile;
use etcdr_setup::support::text_file::read_text;
use serde_json::json;

use super::certificates::{DueCertificate, KUBECONFIGS, embedded, find_due, first_user, pki_dir};
use super::pods::StaticPods;
use crate::Error;
use crate::kubeadm::host::Host;
use crate::layout::host_file_error;
use crate::program::run_program;
use crate::readdress::replace_addresses;
use crate::relocation::{Move, MoveObstacle, text_of, with_text};

/// The first minor version of kubeadm that reads `v1beta4`.
const FIRST_V1BETA4_MINOR: u32 = 31;
const EMBEDDED_FIELDS: [&str; 2] = ["client-certificate-data", "client-key-data"];

/// Everything that kubeadm needs, checked.
pub(super) struct Issuer<'a> {
    host: &'a Host,
    planned: &'a Move<'a>,
    due: Vec<DueCertificate>,
    /// The certificates and the keys of the CAs, by their paths in `pki`.
    authorities: BTreeMap<String, String>,
    /// The version of the installed kubeadm, such as `v1.34.3`.
    version: String,
}

impl<'a> Issuer<'a> {
    pub(super) async fn prepare(
        host: &'a Host,
        pods: &StaticPods,
        planned: &'a Move<'a>,
    ) -> Result<Self, MoveObstacle> {
        let due = find_due(host, pods, planned)?;
        let pki = pki_dir(host, pods);
        let mut authorities = BTreeMap::new();
        for DueCertificate { authority, .. } in &due {
            for name in ["crt", "key"].map(|extension| format!("{authority}.{extension}")) {
                let text = read_authority(&pki.join(&name), planned, &due)?;
                authorities.insert(name, text);
            }
        }

        let installed = run_program("kubeadm", &["version", "-o", "short"]).await;
        let image = host.api_server.as_ref().and_then(|pod| pod.image());
        let version = check_version(installed, image)?;
        Ok(Self { host, planned, due, authorities, version })
    }

    /// Returns the new files. `scratch` has copies of the CAs' keys while kubeadm runs.
    pub(super) async fn issue(&self, scratch: &Path) -> Result<Vec<HostFile>, Error> {
        // kubeadm would keep the certificates of a run that was killed.
        if scratch.exists() {
            fs::remove_dir_all(scratch).map_err(host_file_error(scratch))?;
        }

        let issued = self.issue_in(scratch).await;
        let removed = fs::remove_dir_all(scratch);

        let files = issued?;
        removed.map_err(host_file_error(scratch))?;
        Ok(files)
    }

    async fn issue_in(&self, scratch: &Path) -> Result<Vec<HostFile>, Error> {
        for (name, text) in &self.authorities {
            write_input(&scratch.join(name), text)?;
        }
        write_input(&scratch.join("kubeadm.yaml"), &self.configuration(scratch))?;

        let mut files = Vec::new();
        for due in &self.due {
            let config = format!("--config={}/kubeadm.yaml", scratch.display());
            let directory = format!("--kubeconfig-dir={}", scratch.display());
            let phase = due.name.replace('/', "-");
            let arguments = if KUBECONFIGS.contains(&due.name) {
                vec!["init", "phase", "kubeconfig", &phase, &config, &directory]
            } else {
                vec!["init", "phase", "certs", &phase, &config]
            };
            if let Err(reason) = run_program("kubeadm", &arguments).await {
                let advice = "Fix the problem that kubeadm reports.";
                return Err(MoveObstacle::new(reason, advice).into());
            }
            files.extend(self.collect(due, scratch)?);
        }
        Ok(files)
    }

    /// Returns the files in which kubeadm's output takes the place of a certificate and its key.
    fn collect(&self, due: &DueCertificate, scratch: &Path) -> Result<Vec<HostFile>, Error> {
        let Some(key_path) = &due.key_path else {
            return Ok(vec![self.renew_kubeconfig(due, scratch)?]);
        };

        let (certificate, key) = if KUBECONFIGS.contains(&due.name) {
            let user = first_user(&read_output(scratch, due, "conf")?);
            let [Some(certificate), Some(key)] =
                EMBEDDED_FIELDS.map(|field| embedded(&user, field))
            else {
                return Err(unexpected_credentials(due));
            };
            (certificate, key)
        } else {
            (read_output(scratch, due, "crt")?, read_output(scratch, due, "key")?)
        };

        let key_file = match self.planned.read(key_path)? {
            Some(file) => file,
            None => HostFile { path: key_path.clone(), mode: 0o600, ..due.file.clone() },
        };
        if key_file.path == due.file.path {
            return Ok(vec![with_text(&due.file, certificate + &key)]);
        }
        Ok(vec![with_text(&key_file, key), with_text(&due.file, certificate)])
    }

    /// Returns a kubeconfig that embeds its credentials, with those that kubeadm has issued.
    fn renew_kubeconfig(&self, due: &DueCertificate, scratch: &Path) -> Result<HostFile, Error> {
        let mut text = replace_addresses(&text_of(&due.file), &self.planned.changes);
        let old_user = first_user(&text);
        let new_user = first_user(&read_output(scratch, due, "conf")?);

        for field in EMBEDDED_FIELDS {
            let (Some(old), Some(new)) = (old_user[field].as_str(), new_user[field].as_str())
            else {
                return Err(unexpected_credentials(due));
            };
            text = text.replacen(old, new, 1);
        }
        Ok(with_text(&due.file, text))
    }

    fn configuration(&self, scratch: &Path) -> String {
        let Move { name, to, .. } = *self.planned;
        let api_names = self.names_after_move("apiserver");
        let domain = api_names.iter().find_map(|name| name.strip_prefix("kubernetes.default.svc."));
        let subnet =
            self.host.api_server.as_ref().and_then(|pod| pod.flag("service-cluster-ip-range"));
        let is_v1beta4 = minor_version(&self.version) >= Some(FIRST_V1BETA4_MINOR);
        let api_version =
            if is_v1beta4 { "kubeadm.k8s.io/v1beta4" } else { "kubeadm.k8s.io/v1beta3" };

        let init = json!({
            "apiVersion": api_version,
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": to},
            // No phase uses the socket, but kubeadm would fail if it detected several.
            "nodeRegistration": {"name": name, "criSocket": "unix:///unused.sock"},
        });
        let mut cluster = json!({
            "apiVersion": api_version,
            "kind": "ClusterConfiguration",
            "kubernetesVersion": self.version,
            "certificatesDir": scratch.to_string_lossy(),
            "networking": {"serviceSubnet": subnet, "dnsDomain": domain},
            "apiServer": {"certSANs": api_names},
            "etcd": {"local": {
                "serverCertSANs": self.names_after_move("etcd/server"),
                "peerCertSANs": self.names_after_move("etcd/peer"),
            }},
        });
        let old_key = self.find_old_key();
        if is_v1beta4 && let Some(key) = old_key {
            cluster["encryptionAlgorithm"] = key_algorithm(&text_of(&key)).into();
        }
        format!("---\n{init}\n---\n{cluster}\n")
    }

    /// Returns the names in the certificate `leaf` if it is due, with the host's new address.
    fn names_after_move(&self, leaf: &str) -> Vec<String> {
        let Move { from, to, .. } = *self.planned;
        let old_names = self.due.iter().filter(|due| due.name == leaf).flat_map(|due| &due.names);
        old_names.map(|name| replace_addresses(name, &[(from, to)])).collect()
    }

    /// Returns the first key file of a due certificate that can be read.
    fn find_old_key(&self) -> Option<HostFile> {
        for due in &self.due {
            if let Some(path) = &due.key_path
                && let Ok(Some(key)) = self.planned.read(path)
            {
                return Some(key);
            }
        }
        None
    }
}

fn write_input(path: &Path, text: &str) -> Result<(), Error> {
    outfile::replace(path, text.as_bytes()).map_err(Error::HostWrite)
}

/// Reads a file that kubeadm has written for the `due` certificate.
fn read_output(scratch: &Path, due: &DueCertificate, extension: &str) -> Result<String, Error> {
    let path = scratch.join(format!("{}.{extension}", due.name));
    read_text(&path).map_err(host_file_error(&path))
}

fn unexpected_credentials(due: &DueCertificate) -> Error {
    let reason = format!("{}.conf has unexpected credentials", due.name);
    MoveObstacle::new(reason, "Renew that kubeconfig yourself.").into()
}

/// Reads the certificate or the key of a CA that must sign some of the `due` certificates.
fn read_authority(
    path: &Path,
    planned: &Move<'_>,
    due: &[DueCertificate],
) -> Result<String, MoveObstacle> {
    let Some(file) = planned.read(path)? else {
        let files: Vec<_> = due.iter().map(|due| due.file.path.to_string_lossy()).collect();
        return Err(MoveObstacle::new(
            format!(
                "{} is missing, as with an external CA, so kubeadm can renew no certificate",
                path.display()
            ),
            format!(
                "Have your CA issue these for {} at {}, and put them and their keys in place: {}.",
                planned.name,
                planned.to,
                files.join(", ")
            ),
        ));
    };

    let text = text_of(&file);
    let scope = CertificateScope::from_pem(text.as_bytes());
    if scope.is_some_and(|scope| scope.expires_at < planned.now.timestamp()) {
        return Err(MoveObstacle::new(
            format!("the CA {} has expired", path.display()),
            "Check this host's clock. Otherwise, follow \"Manual Rotation of CA Certificates\" in \
             the Kubernetes documentation, and then add --restore. `etcdr snapshot export latest \
             --files DIR` extracts the saved CAs.",
        ));
    }
    Ok(text)
}

/// Returns the `installed` version if it has the minor version of the API server's `image`.
fn check_version(
    installed: Result<String, String>,
    image: Option<&str>,
) -> Result<String, MoveObstacle> {
    let needed = image.and_then(minor_version_of_image);
    let problem = match installed.as_deref().map(str::trim) {
        Ok(version) if needed.is_none() || minor_version(version) == needed => {
            return Ok(version.to_owned());
        }
        Ok(version) => format!("{version} is not the cluster's version"),
        Err(failure) => failure.clone(),
    };

    let advice = match needed {
        Some(minor) => format!("Install kubeadm 1.{minor}."),
        None => "Install kubeadm.".to_owned(),
    };
    Err(MoveObstacle::new(format!("kubeadm must renew certificates, but {problem}"), advice))
}

fn minor_version_of_image(image: &str) -> Option<u32> {
    let without_digest = image.split('@').next()?;
    let tag = without_digest.rsplit(':').next()?;
    minor_version(tag)
}

fn minor_version(version: &str) -> Option<u32> {
    version.strip_prefix("v1.")?.split('.').next()?.parse().ok()
}

/// Returns kubeadm's name for the algorithm of a key. The size of the PEM text follows the key's.
fn key_algorithm(pem: &str) -> &'static str {
    match pem.rsplit("-----BEGIN").next().unwrap_or(pem).len() {
        ..260 => "ECDSA-P256",
        260..500 => "ECDSA-P384",
        500..2000 => "RSA-2048",
        2000..2800 => "RSA-3072",
        _ => "RSA-4096",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubeadm_must_have_the_minor_version_of_the_cluster() {
        let cases = [
            (Ok("v1.34.1\n"), Some("mirror:5000/kube-apiserver:v1.34.3@sha256:1"), Ok("v1.34.1")),
            (Ok("v1.35.0"), Some("kube-apiserver:v1.34.3"), Err("Install kubeadm 1.34.")),
            (Err("not found"), Some("kube-apiserver:v1.34.3"), Err("Install kubeadm 1.34.")),
            (Ok("v1.35.0"), Some("kube-apiserver:custom"), Ok("v1.35.0")),
            (Err("not found"), None, Err("Install kubeadm.")),
        ];
        for (installed, image, expected) in cases {
            let checked = check_version(installed.map(Into::into).map_err(Into::into), image);
            assert_eq!(checked.as_deref().map_err(|it| &*it.advice), expected);
        }
    }
}
