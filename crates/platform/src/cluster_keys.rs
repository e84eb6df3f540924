//! Finds the Kubernetes cluster's CA and service account key among saved host files.

use etcdr_repository::HostFile;

use super::kubeadm::find_pod;
use super::layout::API_SERVER;
use super::saved::{find_saved_file, regular_file_content};

/// Returns `true` if `files` have the certificate and the key of the Kubernetes cluster's CA.
/// `published` is text that contains that certificate. Without it, the names decide.
pub fn has_cluster_ca(files: &[HostFile], published: Option<&[u8]>) -> bool {
    let published = published.map(String::from_utf8_lossy);
    files.iter().any(|file| is_cluster_ca(file, published.as_deref()) && has_key_of(file, files))
}

/// Returns `true` if `files` have the key with which the API server signs service account tokens.
pub fn has_service_account_key(files: &[HostFile]) -> bool {
    if let Some(pod) = find_pod(files, API_SERVER)
        && let Some(path) = pod.host_path_from_flag("service-account-signing-key-file")
    {
        return find_saved_file(files, &path).is_some();
    }
    files.iter().any(|file| file.path.ends_with("sa.key"))
}

fn is_cluster_ca(file: &HostFile, published: Option<&str>) -> bool {
    let Some(published) = published else {
        return file.path.ends_with("ca.crt") && !file.path.iter().any(|part| part == "etcd");
    };
    let pem = String::from_utf8_lossy(regular_file_content(file).unwrap_or_default());
    pem.contains("BEGIN CERTIFICATE") && published.contains(pem.trim())
}

fn has_key_of(certificate: &HostFile, files: &[HostFile]) -> bool {
    let path = &certificate.path;
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let keys = [format!("{stem}.key"), format!("{stem}-key.pem")];
    keys.iter().any(|key| find_saved_file(files, &path.with_file_name(key)).is_some())
}

#[cfg(test)]
mod tests {
    use etcdr_repository::FileContent;

    use super::*;

    fn files(entries: &[(&str, &str)]) -> Vec<HostFile> {
        let file = |(path, text): &(&str, &str)| {
            let content = FileContent::Bytes((*text).into());
            HostFile { path: path.into(), mode: 0, uid: 0, gid: 0, content }
        };
        entries.iter().map(file).collect()
    }

    #[test]
    fn cluster_ca_needs_the_published_certificate_and_its_key() {
        const OURS: &str = "-----BEGIN CERTIFICATE-----\nours\n";
        const OTHER: &str = "-----BEGIN CERTIFICATE-----\nother\n";
        // The files, and the results with and without a published certificate.
        let cases: [(&[(&str, &str)], _); 5] = [
            (&[("/pki/ca.crt", OURS), ("/pki/ca.key", "")], [true, true]),
            (&[("/ssl/root.pem", OURS), ("/ssl/root-key.pem", "")], [true, false]),
            (&[("/pki/ca.crt", OTHER), ("/pki/ca.key", "")], [false, true]),
            (&[("/pki/etcd/ca.crt", OTHER), ("/pki/etcd/ca.key", "")], [false, false]),
            (&[("/pki/ca.crt", OURS)], [false, false]),
        ];
        let published = format!("k8s\0{OURS}");
        for (entries, expected) in cases {
            let sources = [Some(published.as_bytes()), None];
            assert_eq!(sources.map(|it| has_cluster_ca(&files(entries), it)), expected);
        }
    }

    #[test]
    fn service_account_key_is_the_one_that_the_api_server_names() {
        let pod = ("/kube-apiserver.yaml", "[--service-account-signing-key-file=/signing.pem]");
        assert!(has_service_account_key(&files(&[pod, ("/signing.pem", "")])));
        assert!(!has_service_account_key(&files(&[pod, ("/sa.key", "")])));
        assert!(has_service_account_key(&files(&[("/sa.key", "")])));
    }
}
