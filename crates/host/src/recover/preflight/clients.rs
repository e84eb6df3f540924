//! Determines what a restore means for clients on other hosts, which etcdr cannot stop, and checks
//! that the operator has decided accordingly.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use etcdr_backup::lookup::keyspace::Keyspace;
use etcdr_recovery::restore::members::MemberState;
use etcdr_restore_engine::check::v2_store::v2_keys_warning;
use etcdr_restore_engine::kubernetes::{decompress, is_api_server_record};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_schemas::escape::escape;
use etcdr_schemas::message::quote;
use tokio::task::spawn_blocking;

use crate::Error;
use crate::recover::plan::RestoreSource;
use crate::recover::probe::facts::RecoveryFacts;
use crate::recover::request::{LeaseChoice, Request};

/// The maximum number of leased keys that are counted.
const MAX_LEASED_KEYS: usize = 100_000;
const MAX_SYNC_KEYS: usize = 1000;
const MAX_LISTED_PREFIXES: usize = 10;
const MAX_SERVERS: usize = 1000;
const NODE_PREFIX: &[u8] = b"/registry/minions/";
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// The place where the API servers of the restored data run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ApiServers {
    /// Each runs next to a member, whose recovery stops it.
    #[default]
    WithMembers,
    /// At least one runs on a host without a member, where only the operator can stop it.
    Elsewhere,
    /// Only the source would show whether some run elsewhere, and it has not been read.
    Unknown,
    /// The data is not that of Kubernetes.
    None,
}

impl ApiServers {
    /// `has_server_without_member` means that the data has a control-plane Node without etcd.
    pub(crate) const fn locate(
        is_kubernetes: bool,
        has_local_api_server: bool,
        has_server_without_member: bool,
    ) -> Self {
        if has_local_api_server && !has_server_without_member {
            Self::WithMembers
        } else if is_kubernetes {
            Self::Elsewhere
        } else {
            Self::None
        }
    }
}

/// The effects of a restore on clients that the recovery does not stop. By default, there are none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClientImpact {
    has_remote_clients: bool,
    api_servers: ApiServers,
    /// The number of leased keys by prefix. It is empty if the leases need no choice.
    pub(crate) leased_keys: BTreeMap<String, usize>,
    pub(crate) has_v2_keys: bool,
    /// Patroni's `/sync` keys, unless they are known to be current.
    patroni_sync_keys: BTreeSet<String>,
}

impl ClientImpact {
    /// Returns the effects if no client needs more than a stop.
    pub(crate) fn with_api_servers(api_servers: ApiServers) -> Self {
        Self { api_servers, ..Self::default() }
    }

    /// Returns what this host shows without the source, which a resumed restore no longer reads.
    /// Its journal records whether the data is that of a plain etcd.
    pub(crate) fn without_source(facts: &RecoveryFacts) -> Self {
        let has_api_server = facts.has_api_server();
        if has_api_server && member_label(facts).is_some() {
            return Self::with_api_servers(ApiServers::Unknown);
        }
        let is_kubernetes = facts.has_remote_clients() || facts.cluster_uid().is_some();
        Self::with_api_servers(ApiServers::locate(is_kubernetes, has_api_server, false))
    }

    /// Scans the records of `source`, unless this host shows that a recovery stops every client.
    pub(crate) async fn read(
        facts: &RecoveryFacts,
        source: &RestoreSource,
        keys: impl Future<Output = Result<Keyspace, Error>>,
    ) -> Result<Self, Error> {
        let has_api_server = facts.has_api_server();
        let member_label = member_label(facts);
        if has_api_server && member_label.is_none() {
            return Ok(Self::default());
        }

        let keys = keys.await?;
        let has_remote_clients = facts.has_remote_clients();
        let manifest = facts.backups.snapshot_manifest.as_ref();
        let has_saved_v2_keys = manifest.is_some_and(|manifest| manifest.source.v2_keys);
        let data_dir = facts.data_dir.clone();
        let wal_dir = facts.member.as_ref().and_then(|member| member.wal_dir.clone());
        let is_last_state = is_last_state(facts, source);
        let is_rehearsal = facts.is_rehearsal();

        spawn_blocking(move || {
            let mut impact = scan_records(&keys, has_api_server, member_label)?;
            if is_rehearsal {
                // No client uses the copy.
                let is_plain = impact.api_servers == ApiServers::None;
                let api_servers = if is_plain { ApiServers::None } else { ApiServers::WithMembers };
                return Ok(Self { has_remote_clients, api_servers, ..Self::default() });
            }
            if !has_remote_clients {
                return Ok(Self::with_api_servers(impact.api_servers));
            }

            if impact.api_servers != ApiServers::None || is_last_state {
                impact.leased_keys.clear();
            }
            if is_last_state {
                impact.patroni_sync_keys.clear();
            }
            impact.has_v2_keys =
                has_saved_v2_keys || v2_keys_warning(&data_dir, wal_dir.as_deref()).is_some();
            Ok(impact)
        })
        .await?
    }

    /// Returns `true` if the source is known not to belong to Kubernetes.
    pub(crate) fn is_plain_etcd(&self) -> bool {
        self.has_remote_clients && self.api_servers == ApiServers::None
    }

    pub(crate) fn has_api_servers_elsewhere(&self) -> bool {
        self.api_servers == ApiServers::Elsewhere
    }

    pub(crate) fn drops_leased_keys(&self, request: &Request) -> bool {
        self.has_remote_clients && request.leases == Some(LeaseChoice::Drop)
    }

    pub(crate) fn needs_lease_choice(&self, request: &Request) -> bool {
        !self.leased_keys.is_empty() && request.leases.is_none()
    }

    /// Returns the clients that must be stopped before the restore, if any.
    pub(crate) fn clients_to_stop(&self, request: &Request) -> Option<&'static str> {
        if self.has_api_servers_elsewhere() {
            Some("every kube-apiserver")
        } else if self.drops_leased_keys(request) {
            Some("every client that holds a lease")
        } else {
            None
        }
    }

    /// Returns the task that follows a restore of Kubernetes data, if API servers may be stopped.
    pub(crate) fn api_server_advice(&self) -> Option<String> {
        let start = match self.api_servers {
            ApiServers::Elsewhere => "Start the API servers. Then",
            ApiServers::Unknown => "If you stopped API servers on other hosts, start them, and",
            ApiServers::WithMembers | ApiServers::None => return None,
        };
        Some(format!(
            "{start} restart every controller manager, scheduler and kubelet, because their caches \
             are newer than the restored data"
        ))
    }

    /// Lists the prefixes of the leased keys, each with its number of keys.
    pub(crate) fn describe_leased_keys(&self) -> String {
        let mut listed = Vec::new();
        for (prefix, count) in self.leased_keys.iter().take(MAX_LISTED_PREFIXES) {
            listed.push(format!("{} ({count})", escape(prefix)));
        }
        if self.leased_keys.len() > MAX_LISTED_PREFIXES {
            listed.push("and more".to_owned());
        }
        listed.join(", ")
    }

    /// Returns the tasks that keep Patroni from promoting a standby that lacks commits.
    pub(crate) fn patroni_advice(&self) -> impl Iterator<Item = String> {
        self.patroni_sync_keys.iter().map(|key| {
            format!(
                "Before you start Patroni, delete its old record of the synchronous standby, or it \
                 may promote one that lacks commits: etcdctl del {}",
                quote(key)
            )
        })
    }

    /// Returns the flag of a decision or a declaration that is missing, with the reason for it.
    pub(crate) fn missing_consent(&self, request: &Request) -> Option<String> {
        if self.needs_lease_choice(request) {
            let keys = self.describe_leased_keys();
            Some(format!("--leases, because the source has leased keys: {keys}"))
        } else if let Some(clients) = self.clients_to_stop(request)
            && !request.clients_stopped
        {
            Some(format!("--clients-stopped, because {clients} must be stopped first"))
        } else if self.has_v2_keys && !request.discard_v2_keys {
            Some("--discard-v2-keys, because a restore loses the cluster's v2 keys".to_owned())
        } else {
            None
        }
    }
}

/// Returns the label that marks the Nodes with a member, if the platform has one.
fn member_label(facts: &RecoveryFacts) -> Option<&'static str> {
    facts.control_plane()?.member_label
}

/// Returns `true` if `source` has all of this host's data, and nothing newer is known. A backup
/// alone proves nothing, because the cluster may have continued after it.
fn is_last_state(facts: &RecoveryFacts, source: &RestoreSource) -> bool {
    let local = facts.local_restorable_revision();
    let running = facts.member_states().filter_map(MemberState::revision).max();
    local.is_some()
        && source.revision >= local
        && local >= facts.backup_revision().max(running)
        && facts.splits().next().is_none()
}

/// Returns `true` if a record is that of a control-plane Node without the label of a member.
fn is_server_without_member(record: &KeyValue<'_>, member_label: Option<&str>) -> bool {
    let Some(member_label) = member_label else { return false };
    if !record.key.starts_with(NODE_PREFIX) {
        return false;
    }

    let value = decompress(record.value).unwrap_or_default();
    let node = String::from_utf8_lossy(&value);
    node.contains(CONTROL_PLANE_LABEL) && !node.contains(member_label)
}

/// The properties of one version of a key that matter to clients.
struct ScannedRecord {
    key: Vec<u8>,
    is_leased: bool,
    is_kubernetes: bool,
    /// `true` if it is Patroni's record of a synchronous standby.
    is_sync: bool,
    /// `true` if it is a control-plane Node without a member.
    is_server: bool,
}

impl ScannedRecord {
    fn new(row_key: RowKey, record: &KeyValue<'_>, member_label: Option<&str>) -> Self {
        Self {
            key: record.key.to_vec(),
            is_leased: record.lease != 0 && !row_key.tombstone,
            is_kubernetes: is_api_server_record(record.key, record.value),
            is_sync: record.key.ends_with(b"/sync")
                && String::from_utf8_lossy(record.value).contains("\"sync_standby\""),
            is_server: is_server_without_member(record, member_label),
        }
    }
}

fn scan_records(
    keys: &Keyspace,
    has_api_server: bool,
    member_label: Option<&str>,
) -> Result<ClientImpact, Error> {
    let describe = |row_key: RowKey, record: &KeyValue<'_>| {
        Some((ScannedRecord::new(row_key, record, member_label), record.key.len()))
    };

    // Records arrive in revision order, so the last one of each key decides.
    let mut impact = ClientImpact { has_remote_clients: true, ..ClientImpact::default() };
    let mut leased = HashMap::new();
    let mut servers = BTreeSet::new();
    let mut has_objects = false;
    let unread = keys.open_mvcc_records()?.select_readable(&describe, &mut |record| {
        let ScannedRecord { key, is_leased, is_kubernetes, is_sync, is_server } = record;
        has_objects |= is_kubernetes;

        if !is_server {
            servers.remove(&key);
        } else if servers.len() < MAX_SERVERS {
            servers.insert(key.clone());
        }

        if key.ends_with(b"/sync") {
            let key = String::from_utf8_lossy(&key).into_owned();
            impact.patroni_sync_keys.remove(&key);
            if is_sync && impact.patroni_sync_keys.len() < MAX_SYNC_KEYS {
                impact.patroni_sync_keys.insert(key);
            }
        }

        if !is_leased {
            leased.remove(&key);
        } else if leased.len() < MAX_LEASED_KEYS {
            let prefix = listed_prefix(&key);
            leased.insert(key, prefix);
        }
    })?;

    // A corrupt page may have the Node of an API server elsewhere.
    let may_have_servers = !servers.is_empty() || !unread.is_empty();
    impact.api_servers = ApiServers::locate(has_objects, has_api_server, may_have_servers);
    for prefix in leased.into_values() {
        *impact.leased_keys.entry(prefix).or_default() += 1;
    }
    Ok(impact)
}

/// Returns `key` up to the last of its first three slashes, or all of it if it has no slash.
fn listed_prefix(key: &[u8]) -> String {
    let mut prefix: String = String::from_utf8_lossy(key).split_inclusive('/').take(3).collect();
    if let Some(last_slash) = prefix.rfind('/') {
        prefix.truncate(last_slash + 1);
    }
    prefix
}

#[cfg(test)]
mod tests {
    use super::ApiServers::{Elsewhere, None, WithMembers};
    use super::*;

    #[test]
    fn api_servers_are_elsewhere_unless_each_is_known_to_run_next_to_a_member() {
        // Kubernetes data, an API server on this host, and a server without a member.
        let cases = [
            ((true, true, false), WithMembers),
            ((false, true, false), WithMembers),
            ((true, true, true), Elsewhere),
            ((true, false, false), Elsewhere),
            ((false, false, false), None),
        ];
        for ((is_kubernetes, is_local, has_other), expected) in cases {
            let api_servers = ApiServers::locate(is_kubernetes, is_local, has_other);
            assert_eq!(api_servers, expected);

            let impact = ClientImpact::with_api_servers(api_servers);
            let declared = Request { clients_stopped: true, ..Request::default() };
            let missing = impact.missing_consent(&Request::default());
            assert_eq!(missing.is_some(), expected == Elsewhere);
            assert!(impact.missing_consent(&declared).is_none());
        }
    }

    #[test]
    fn only_a_control_plane_node_without_the_label_of_members_counts() {
        let label = Some("node-role.kubernetes.io/etcd");
        let both = format!("{CONTROL_PLANE_LABEL} node-role.kubernetes.io/etcd");
        let cases = [
            ("/registry/minions/a", CONTROL_PLANE_LABEL, label, true),
            ("/registry/minions/a", &both, label, false),
            ("/registry/minions/a", "", label, false),
            ("/registry/minions/a", CONTROL_PLANE_LABEL, Option::None, false),
            ("/registry/pods/a", CONTROL_PLANE_LABEL, label, false),
        ];
        for (key, value, label, expected) in cases {
            let (key, value) = (key.as_bytes(), value.as_bytes());
            let record = KeyValue { key, value, ..KeyValue::default() };
            assert_eq!(is_server_without_member(&record, label), expected, "{record:?}");
        }
    }
}
