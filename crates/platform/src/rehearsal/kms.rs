//! Finds the static pods of the KMS plug-ins, without which the API server does not become ready.

use std::path::{Path, PathBuf};

use etcdr_repository::HostFile;
use etcdr_setup::support::at_rest::EncryptionConfig;

use crate::kubeadm::host::StaticPod;
use crate::layout::{API_SERVER, ETCD};
use crate::relocation::text_of;

/// A socket in the API server's `EncryptionConfiguration`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KmsPlugin {
    socket: PathBuf,
    /// The manifest of the static pod that serves the socket.
    pub(super) manifest: Option<PathBuf>,
}

impl KmsPlugin {
    /// Says what a rehearsal does about the plug-in.
    pub fn describe(&self) -> String {
        let socket = self.socket.display();
        match &self.manifest {
            Some(manifest) => format!(
                "The copy also runs the KMS plug-in {}, which calls production's key service",
                manifest.display()
            ),
            None => format!(
                "The API server needs a KMS plug-in at {socket}, which no saved static pod serves. \
                 Start it on this machine first"
            ),
        }
    }
}

/// Returns the plug-ins that the API server in the saved `files` needs.
pub fn find_kms_plugins(files: &[HostFile]) -> Vec<KmsPlugin> {
    let Some(manifest) = files.iter().find(|file| file.path.ends_with(API_SERVER)) else {
        return Vec::new();
    };
    let Some(api_server) = StaticPod::from_host_file(manifest) else { return Vec::new() };

    let path = api_server.host_path_from_flag("encryption-provider-config");
    // The preflight check of the encryption keys reports a file that is missing or invalid.
    let Some(config) = files.iter().find(|file| Some(&file.path) == path.as_ref()) else {
        return Vec::new();
    };
    let Ok(config) = EncryptionConfig::parse(&text_of(config)) else { return Vec::new() };

    let mut plugins = Vec::new();
    for socket in config.kms_sockets() {
        let socket = api_server.host_path(&socket).unwrap_or(socket);
        let pod = files.iter().find(|file| {
            file.path.parent() == manifest.path.parent()
                && !file.path.ends_with(ETCD)
                && !file.path.ends_with(API_SERVER)
                && serves(file, &socket)
        });
        plugins.push(KmsPlugin { manifest: pod.map(|file| file.path.clone()), socket });
    }
    plugins
}

/// Returns `true` if a manifest names the socket, or mounts a directory that is only for it. Other
/// pods mount `/run` too, and must not start.
fn serves(manifest: &HostFile, socket: &Path) -> bool {
    let Some(pod) = StaticPod::from_host_file(manifest) else { return false };
    let name = socket.file_name().unwrap_or_default().to_string_lossy();
    let mounts_directory =
        pod.host_paths().any(|dir| Some(dir) == socket.parent() && !is_shared(dir));
    mounts_directory || pod.text().contains(&format!("/{name}"))
}

fn is_shared(directory: &Path) -> bool {
    directory.components().count() <= 2 || directory == Path::new("/var/run")
}
