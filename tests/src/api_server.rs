//! The settings of a real Kubernetes API server on a loopback port, and a shell to use it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use serde_json::json;

use crate::backup::{BackupFixture, etcdr_binary};
use crate::certs::Certs;
use crate::etcd::free_port;
use crate::kube_packages;

/// An API server that the caller starts. Its kubeconfig has the contexts `admin` and `viewer`.
#[derive(Debug)]
pub struct ApiServer {
    /// The directory of the Kubernetes programs.
    pub bin: PathBuf,
    /// The port of its HTTPS endpoint.
    pub port: u16,
    /// Its certificate, which also signs the tokens of service accounts.
    pub certs: Certs,
}

impl ApiServer {
    /// Returns `None`, and records a skip, if Kubernetes has not been set up.
    #[must_use]
    pub fn find() -> Option<Self> {
        let bin = kube_packages::find_directory("kube-apiserver")?;
        Some(Self { bin, port: free_port(), certs: Certs::new() })
    }

    /// Writes a kubeconfig for the namespace `shop` into the fixture's home directory, and returns
    /// the flags of a server that uses `etcd`.
    ///
    /// # Panics
    /// Panics if a file cannot be written.
    #[must_use]
    pub fn prepare(&self, backup: &BackupFixture, etcd: &str) -> Vec<String> {
        let server = format!("https://127.0.0.1:{}", self.port);
        let context = |name| {
            let context = json!({"cluster": "a", "user": name, "namespace": "shop"});
            json!({"name": name, "context": context})
        };
        let cluster = json!({"server": server, "certificate-authority": self.certs.ca});
        let user = |name| json!({"name": name, "user": {"token": name}});
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "admin",
            "clusters": [{"name": "a", "cluster": cluster}],
            "contexts": [context("admin"), context("viewer")],
            "users": [user("admin"), user("viewer")],
        });
        fs::create_dir_all(backup.path(".kube")).expect("a writable directory");
        fs::write(backup.path(".kube/config"), config.to_string()).expect("a writable directory");
        let tokens = backup.path("tokens.csv");
        fs::write(&tokens, "admin,admin,1,system:masters\nviewer,viewer,2\n")
            .expect("a writable directory");

        let [cert, key] = [&self.certs.server.cert, &self.certs.server.key].map(|it| it.display());
        let line = format!(
            "--etcd-servers={} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
             --secure-port={} \
             --endpoint-reconciler-type=none --tls-cert-file={cert} --tls-private-key-file={key} \
             --service-account-key-file={cert} --service-account-signing-key-file={key} \
             --service-account-issuer=https://issuer.invalid \
             --service-cluster-ip-range=10.96.0.0/16 \
             --token-auth-file={tokens} --authorization-mode=RBAC \
             --disable-admission-plugins=ServiceAccount,StorageObjectInUseProtection",
            etcd, self.port
        );
        line.split(' ').map(str::to_owned).collect()
    }

    /// Returns the command for a Bash script that finds `kubectl` and `etcdr`.
    ///
    /// # Panics
    /// Panics if `PATH` is not set.
    #[must_use]
    pub fn shell(&self, backup: &BackupFixture, script: &str) -> Command {
        let tools = [self.bin.clone(), etcdr_binary().with_file_name("")];
        let path = env::var_os("PATH").expect("PATH is set");
        let path = env::join_paths(tools.into_iter().chain(env::split_paths(&path)));
        let mut shell = backup.command_of(Path::new("bash"), &["-eo", "pipefail", "-c", script]);
        shell.env("PATH", path.expect("valid directories"));
        shell
    }
}
