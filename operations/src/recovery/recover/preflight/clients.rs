//! Determines what a restore means for clients on other hosts, which etcdr cannot stop, and checks
//! that the operator has decided accordingly.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_schemas::escape::escape;
use etcdr_schemas::message::quote;
use tokio::task::spawn_blocking;

use crate::Error;
use crate::recovery::recover::plan::RestoreSource;
use crate::recovery::recover::probe::facts::RecoveryFacts;
use crate::recovery::recover::request::{LeaseChoice, RecoveryRequest};
use crate::snapshots::get::KeySource;

/// The maximum number of leased keys that are counted.
const MAX_LEASED_KEYS: usize = 100_000;
const MAX_SYNC_KEYS: usize = 1000;
const MAX_LISTED_PREFIXES: usize = 10;

/// The effects of a restore on clients that the recovery does not stop. By default, there are none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClientImpact {
    has_remote_clients: bool,
    is_kubernetes: bool,
    /// The number of leased keys by prefix. It is empty if the leases need no choice.
    pub(crate) leased_keys: BTreeMap<String, usize>,
    pub(crate) has_v2_keys: bool,
    /// Patroni's `/sync` keys, unless they are known to be current.
    patroni_sync_keys: BTreeSet<String>,
}

impl ClientImpact {
    /// Scans the records of `source`.
    pub(crate) async fn read(
        facts: &RecoveryFacts,
        source: &RestoreSource,
        keys: KeySource,
    ) -> Result<Self, Error> {
        let saved = facts.backups.snapshot_manifest.as_ref().is_some_and(|it| it.source.v2_keys);
        let data_dir = facts.data_dir.clone();
        let wal_dir = facts.member.as_ref().and_then(|member| member.wal_dir.clone());
        let is_last_state = is_last_state(facts, source);

        let scan = move || {
            let mut impact = scan_records(&keys)?;
            if impact.is_kubernetes || is_last_state {
                impact.leased_keys.clear();
            }
            if is_last_state {
                impact.patroni_sync_keys.clear();
            }
            let find = etcdr_restore_engine::check::v2_store::v2_keys_warning;
            impact.has_v2_keys = saved || find(&data_dir, wal_dir.as_deref()).is_some();
            Ok(impact)
        };
        spawn_blocking(scan).await?
    }

    /// Returns `true` if the source is known not to belong to Kubernetes.
    pub(crate) const fn is_plain_etcd(&self) -> bool {
        self.has_remote_clients && !self.is_kubernetes
    }

    pub(crate) fn drops_leased_keys(&self, request: &RecoveryRequest) -> bool {
        self.has_remote_clients && request.leases == Some(LeaseChoice::Drop)
    }

    pub(crate) fn needs_lease_choice(&self, request: &RecoveryRequest) -> bool {
        !self.leased_keys.is_empty() && request.leases.is_none()
    }

    /// Returns the clients that must be stopped before the restore, if any.
    pub(crate) fn clients_to_stop(&self, request: &RecoveryRequest) -> Option<&'static str> {
        let holders = self.drops_leased_keys(request).then_some("every client that holds a lease");
        self.is_kubernetes.then_some("every kube-apiserver").or(holders)
    }

    /// Lists the prefixes of the leased keys, each with its number of keys.
    pub(crate) fn describe_leased_keys(&self) -> String {
        let listed = self.leased_keys.iter().take(MAX_LISTED_PREFIXES);
        let listed = listed.map(|(prefix, count)| format!("{} ({count})", escape(prefix)));
        let more = self.leased_keys.len() > MAX_LISTED_PREFIXES;
        listed.chain(more.then(|| "and more".to_owned())).collect::<Vec<_>>().join(", ")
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
    pub(crate) fn missing_consent(&self, request: &RecoveryRequest) -> Option<String> {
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

/// Returns `true` if `source` has all of this host's data, and nothing newer is known. A backup
/// alone proves nothing, because the cluster may have continued after it.
fn is_last_state(facts: &RecoveryFacts, source: &RestoreSource) -> bool {
    let local = facts.local_restorable_revision();
    let running = facts.member_states().filter_map(|state| Some(state.status()?.revision)).max();
    local.is_some()
        && source.revision >= local
        && local >= facts.backup_revision().max(running)
        && facts.splits().next().is_none()
}

fn scan_records(keys: &KeySource) -> Result<ClientImpact, Error> {
    let describe = |row_key: RowKey, record: &KeyValue<'_>| {
        let is_kubernetes =
            record.value.starts_with(b"k8s\0") || record.value.starts_with(b"k8s:enc:");
        let is_leased = record.lease != 0 && !row_key.tombstone;
        let is_sync = record.key.ends_with(b"/sync")
            && String::from_utf8_lossy(record.value).contains("\"sync_standby\"");
        Some(((record.key.to_vec(), is_leased, is_kubernetes, is_sync), record.key.len()))
    };

    // Records arrive in revision order, so the last one of each key decides.
    let mut impact = ClientImpact { has_remote_clients: true, ..ClientImpact::default() };
    let mut leased = HashMap::new();
    keys.open_mvcc_records()?.select(&describe, &mut |described| {
        let (key, is_leased, is_kubernetes, is_sync) = described;
        if key.ends_with(b"/sync") {
            let key = String::from_utf8_lossy(&key).into_owned();
            impact.patroni_sync_keys.remove(&key);
            if is_sync && impact.patroni_sync_keys.len() < MAX_SYNC_KEYS {
                impact.patroni_sync_keys.insert(key);
            }
        }
        impact.is_kubernetes |= is_kubernetes;
        if !is_leased {
            leased.remove(&key);
        } else if leased.len() < MAX_LEASED_KEYS {
            let text = String::from_utf8_lossy(&key);
            let prefix: String = text.split_inclusive('/').take(3).collect();
            leased
                .insert(key, prefix.rfind('/').map_or(prefix.clone(), |end| prefix[..=end].into()));
        }
    })?;

    for prefix in leased.into_values() {
        *impact.leased_keys.entry(prefix).or_default() += 1;
    }
    Ok(impact)
}
