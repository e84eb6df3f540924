//! The flags with which a recovery logs in to etcd.

use std::path::PathBuf;

use crate::given_secrets::repeatable_path;
use crate::overrides::ConfigOverrides;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "etcd login")]
pub(super) struct LoginFlags {
    /// etcd user with the root role [config: etcd.user]
    ///
    /// Without a login in the flags or the configuration, etcdr uses that of the agent's saved
    /// configuration, if this machine has its password file or its certificate.
    ///
    /// Restored data has the users and passwords of its time. If etcd rejects the login, etcdr
    /// checks only the member ID and the revision in etcd's metrics, and lists what is left to do.
    #[arg(long, value_name = "NAME", requires = "password_file")]
    user: Option<String>,

    /// File with that user's password [config: etcd.password_file]
    #[arg(long, value_name = "FILE", requires = "user")]
    password_file: Option<PathBuf>,

    /// Client certificate of a user with the root role, under systemd or in a container [config:
    /// etcd.cert]
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,

    /// Private key of that certificate [config: etcd.key]
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

impl LoginFlags {
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        overrides.set("--user", "etcd.user", self.user.as_ref());
        overrides.set_path("--password-file", "etcd.password_file", self.password_file.as_deref());
        overrides.set_path("--cert", "etcd.cert", self.cert.as_deref());
        overrides.set_path("--key", "etcd.key", self.key.as_deref());
    }

    /// Returns the flags for a command that may run in another directory.
    pub(super) fn to_arguments(&self) -> Vec<String> {
        let mut arguments = Vec::new();
        if let Some(user) = &self.user {
            arguments.extend(["--user".to_owned(), user.clone()]);
        }
        let files = [
            ("--password-file", &self.password_file),
            ("--cert", &self.cert),
            ("--key", &self.key),
        ];
        for (flag, file) in files {
            let Some(file) = file else { continue };
            arguments.extend([flag.to_owned(), repeatable_path(file)]);
        }
        arguments
    }
}
