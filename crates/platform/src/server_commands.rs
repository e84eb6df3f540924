//! The commands with which an operator resets or rejoins a server of k3s or RKE2.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use etcdr_schemas::address::with_port;
use etcdr_schemas::message::quote;

use crate::instructions::{format_abbreviated_list, quote_paths};

/// The settings of one server that its commands depend on.
#[derive(Debug, Clone)]
pub struct ServerCommands {
    /// `k3s` or `rke2`.
    pub(crate) distribution: &'static str,
    pub(crate) program: PathBuf,
    pub(crate) unit: String,
    /// The server's `data-dir`.
    pub(crate) root: PathBuf,
    pub(crate) config_file: PathBuf,
    /// The flags for the settings that only the unit has, without secrets.
    pub(crate) unit_flags: Vec<String>,
    /// The port at which servers join.
    pub(crate) port: u16,
}

impl ServerCommands {
    pub(crate) fn with_defaults(distribution: &'static str, root: &Path) -> Self {
        let (unit, port) =
            if distribution == "k3s" { ("k3s", 6443) } else { ("rke2-server", 9345) };
        Self {
            distribution,
            program: distribution.into(),
            unit: unit.to_owned(),
            root: root.to_owned(),
            config_file: format!("/etc/rancher/{distribution}/config.yaml").into(),
            unit_flags: Vec::new(),
            port,
        }
    }

    /// Returns a path in the directory `server`.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.root.join("server").join(name)
    }

    pub(crate) fn drop_in_dir(&self) -> PathBuf {
        format!("{}.d", self.config_file.display()).into()
    }

    /// Returns the URL at which to join the server that has etcd's `client_url`.
    pub(crate) fn join_url(&self, client_url: &str) -> String {
        with_port(client_url, self.port).unwrap_or_else(|| client_url.to_owned())
    }

    pub(crate) fn start(&self) -> String {
        format!("systemctl enable --now {}", quote(&self.unit))
    }

    pub(crate) fn stop(&self) -> Vec<String> {
        let mut commands = vec![format!("systemctl stop {}", quote(&self.unit))];
        // Stopping RKE2's unit leaves its static pods running, including etcd.
        if self.distribution == "rke2" {
            let script = self.program.with_file_name("rke2-killall.sh");
            commands.push(format!("RKE2_DATA_DIR={}", quote_paths(&[&self.root, &script])));
        }
        commands
    }

    /// Returns the command that makes this server the only member, with the data of any `snapshot`.
    /// It does not read the unit's settings.
    pub(crate) fn reset(&self, snapshot: Option<&str>) -> String {
        let mut command = format!("{} server --cluster-reset", quote_paths(&[&self.program]));
        for flag in &self.unit_flags {
            command.extend([" ", &quote(flag)]);
        }
        let Some(snapshot) = snapshot else { return command };
        // On a new host, the reset would replace the token file with a random token.
        format!(
            "{}_TOKEN=\"$(cat {})\" {command} --cluster-reset-restore-path={snapshot} \
             --etcd-s3=false",
            self.distribution.to_uppercase(),
            quote_paths(&[self.path("token")])
        )
    }

    /// Returns the commands that join a stopped server to the one that has etcd's `client_url`.
    /// Without a configured token, the server would start an empty cluster.
    pub(crate) fn rejoin(&self, client_url: &str) -> Vec<String> {
        let token = self.path("token");
        let server = quote(&format!("server: {}", self.join_url(client_url)));
        let token_file = quote(&format!("token-file: {}", token.display()));

        let token = quote_paths(&[token]);
        let directory = quote_paths(&[self.drop_in_dir()]);
        let drop_in = quote_paths(&[self.drop_in_dir().join("zz-etcdr-join.yaml")]);
        let data = quote_paths(&[self.path("db/etcd")]);
        vec![
            format!("test -s {token}"),
            format!("mkdir -p {directory} {data}"),
            format!("printf '%s\\n' {server} {token_file} > {drop_in}"),
            format!("mv -T {data} {data}.$(date +%s)"),
            self.start(),
            // The file would override a rotated token.
            format!("rm {drop_in}"),
        ]
    }
}

/// Returns the advice to install the version that these stored Nodes report, if they report one of
/// k3s or RKE2.
pub fn describe_version<'a>(nodes: impl Iterator<Item = &'a [u8]>) -> Option<String> {
    let mut versions = BTreeSet::new();
    for node in nodes {
        let words = node.split(|byte| !byte.is_ascii_alphanumeric() && !b".+-".contains(byte));
        versions.extend(words.filter_map(parse_version));
    }
    if versions.is_empty() {
        return None;
    }

    let versions = format_abbreviated_list(&Vec::from_iter(versions));
    Some(format!("The Nodes in the backup ran {versions}. Install that version here"))
}

/// Returns the version of k3s or RKE2 within a word of a stored Node, such as `v1.31.4+k3s1`.
fn parse_version(word: &[u8]) -> Option<String> {
    let word = std::str::from_utf8(word).ok()?;
    let start = word.find("v1.")?;
    let (release, build) = word.get(start..)?.split_once('+')?;
    let distribution = ["k3s", "rke2r"].into_iter().find(|name| build.starts_with(name))?;

    // In protobuf, the tag of the next field can look like a letter or a digit.
    let number = build.get(distribution.len()..)?.chars().next()?;
    if !number.is_ascii_digit() {
        return None;
    }
    Some(format!("{release}+{distribution}{number}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_read_from_stored_nodes() {
        for (node, expected) in [
            (
                &b"\x32\x17containerd://1.7.1-k3s1:\x0cv1.31.4+k3s1B\x0cv1.31.4+k3s1J"[..],
                Some("v1.31.4+k3s1"),
            ),
            (br#"{"kubeletVersion":"v1.30.1+rke2r2"}"#, Some("v1.30.1+rke2r2")),
            (b":\x07v1.31.4B", None),
        ] {
            let expected = expected
                .map(|it| format!("The Nodes in the backup ran {it}. Install that version here"));
            assert_eq!(describe_version([node, node].into_iter()), expected);
        }
    }
}
