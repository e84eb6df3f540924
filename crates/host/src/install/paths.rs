//! The names of the files that the agent's installation writes and its removal deletes.

/// The comment that marks a file as one of the installation. Hosts keep it, so it cannot change.
pub(super) const HEADER: &str = "Written by `etcdr agent install`";

pub(super) const CREDENTIALS_PATH: &str = "/etc/etcdr/store.env";
pub(super) const STORE_CACERT_PATH: &str = "/etc/etcdr/store-ca.pem";
pub(super) const HEARTBEAT_PATH: &str = "/etc/etcdr/heartbeat-url";
pub(super) const SIGNING_KEY_PATH: &str = "/etc/etcdr/keys/signing.key";
pub(super) const PUBLIC_KEY_PATH: &str = "/etc/etcdr/keys/signing.pub";
pub(super) const DRILL_KEY_PATH: &str = "/etc/etcdr/keys/drill.pub";
/// The copies that one setting each names, with that setting.
pub(super) const COPIES: [(&str, &str); 5] = [
    (CREDENTIALS_PATH, "repository.credentials_file"),
    (STORE_CACERT_PATH, "repository.cacert"),
    (SIGNING_KEY_PATH, "repository.signing_key"),
    (PUBLIC_KEY_PATH, "repository.public_key"),
    (HEARTBEAT_PATH, "watch.heartbeat_url_file"),
];

pub(super) const STATE_DIR: &str = etcdr_setup::state::STATE_DIR;
pub(super) const PRUNE_CONFIG_PATH: &str = "/etc/etcdr/prune.yaml";
pub(super) const REPOSITORY_DROP_IN: &str = "etcdr-.service.d/repository.conf";
/// The drop-in that exists while a share is hidden from the agent.
pub(super) const HIDING_DROP_IN_PATH: &str =
    "/run/systemd/system/etcdr-agent.service.d/zz-hidden-shares.conf";

pub(super) fn access_drop_in_name(unit: &str) -> String {
    format!("{unit}.d/access.conf")
}
