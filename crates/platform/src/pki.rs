//! Classifies the certificates and keys of a control plane by their file names.

use std::path::Path;

/// Returns `true` if `file` is the certificate or key of a CA, or part of the service account
/// signing key pair.
#[must_use]
pub fn is_authority(file: &Path) -> bool {
    let name = file.file_stem().unwrap_or_default().to_str().unwrap_or_default();
    name == "sa" || name == "ca" || name.ends_with("-ca")
}

/// Returns `true` if `file` must be identical on every control-plane host. kubeadm cannot
/// regenerate such files, unlike a host's own certificates.
pub(crate) fn is_shared_across_hosts(file: &Path) -> bool {
    is_authority(file)
        || !file.extension().is_some_and(|extension| extension == "crt" || extension == "key")
}
