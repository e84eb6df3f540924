//! Checks the membership and contents of the restored cluster without modifying its data.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_node::{Client, ConnectOptions, Error as NodeError, Tool};
use etcdr_schemas::Revision;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::pb::etcd::RangeRequest;
use etcdr_schemas::plural::counted;

use super::super::abort::ScenarioAbort;
use super::super::defects::Defect;
use super::super::names;
use super::super::runner::ScenarioRunner;
use super::RunningCluster;

/// The maximum number of leases whose TTL is checked. Each one takes a request.
const MAX_TTL_QUERIES: usize = 500;
/// The maximum number of differences that a failed check lists.
const MAX_LISTED_DIFFERENCES: usize = 5;
/// The tolerance for lease expiry. etcd extends leases at startup and revokes them slightly late.
const LEASE_GRACE_SECONDS: i64 = 2;

impl ScenarioRunner<'_> {
    /// Runs the read-only checks of membership, hashes, keys, leases, authentication, alarms and
    /// compaction.
    pub(super) async fn check_cluster_contents(
        &mut self,
        live: &mut RunningCluster<'_>,
    ) -> Result<(), ScenarioAbort> {
        if self.has_defect(Defect::MemberAdded) {
            inject_extra_member(live).await;
        }

        let outcomes = [
            (names::VOTERS, self.check_voting_members(live).await),
            (names::HASH_LIVE, self.check_member_hashes(live).await),
            (names::KEYS, self.check_key_counts(live).await),
            (names::LEASES, self.check_leases(live).await),
            (names::AUTH, self.check_auth(live).await),
            (names::ALARMS, self.check_alarms(live).await),
            (names::COMPACTED, self.check_compaction(live).await),
        ];

        for (check, outcome) in outcomes {
            if let Err(error) = outcome {
                return Err(live.error_to_abort(check, "a response from etcd", &error).await);
            }
        }
        Ok(())
    }

    /// Checks that every member reports the planned membership, without learners.
    async fn check_voting_members(&mut self, live: &RunningCluster<'_>) -> Result<(), NodeError> {
        let planned = live.restored.receipt.plan.members.iter();
        let planned: BTreeSet<_> =
            planned.map(|member| format!("{} {}", member.name, member.id)).collect();

        let mut actual = planned.clone();
        for client in &live.clients {
            let members = client.member_list(true).await?;
            let describe = |member: &Member| {
                let learner = if member.learner { " (learner)" } else { "" };
                format!("{} {}{learner}", member.name, member.id)
            };
            actual = members.iter().map(describe).collect();
            if actual != planned {
                break;
            }
        }

        self.checks.record_comparison(names::VOTERS, join_names(&planned), join_names(&actual));
        Ok(())
    }

    /// Checks that every member reports the HashKV that was computed from the restored files.
    async fn check_member_hashes(&mut self, live: &RunningCluster<'_>) -> Result<(), NodeError> {
        let computed = live.restored.receipt.hash_kv;

        let mut differing = Vec::new();
        for (name, client) in self.member_names().iter().zip(&live.clients) {
            let reply = match client.hash_kv(Some(computed.revision)).await {
                // etcd 3.4 cannot hash the compact revision unless it is also the current revision.
                Err(NodeError::Revision { .. }) => client.hash_kv(None).await?,
                other => other?,
            };
            if reply.revision != computed.revision {
                let reason = "a lease expired after startup, and this etcd version can only \
                     hash the current revision";
                let expected = "the HashKV of the restored files";
                self.checks.record_skipped(names::HASH_LIVE, expected, reason);
                return Ok(());
            }
            if reply.hash != computed.hash {
                differing.push(name.to_string());
            }
        }

        self.checks.record_hashes(names::HASH_LIVE, computed.revision, differing.is_empty());
        if !differing.is_empty() {
            self.checks.annotate_last_check(format!("reported by {}", differing.join(", ")));
        }
        Ok(())
    }

    /// Checks the number of live keys at the restored revision, in total and by prefix.
    async fn check_key_counts(&mut self, live: &RunningCluster<'_>) -> Result<(), NodeError> {
        let expected = &live.restored.key_counts;
        let revision = live.restored.receipt.hash_kv.revision;
        let Some(client) = live.clients.first() else { return Ok(()) };

        let total = count_keys(client, "", revision).await?;
        let mut differences = Vec::new();
        for (prefix, expected_count) in &expected.by_prefix {
            let actual_count = count_keys(client, prefix, revision).await?;
            if actual_count != *expected_count {
                differences.push(format!(
                    "{} under {prefix} instead of {expected_count}",
                    counted(actual_count, "key")
                ));
            }
        }
        differences.truncate(MAX_LISTED_DIFFERENCES);

        let prefix_count = expected.by_prefix.len();
        let passed = total == expected.total && differences.is_empty();
        let found = match differences.as_slice() {
            [] => counted(total, "live key"),
            listed => format!("{}; {}", counted(total, "live key"), listed.join(", ")),
        };
        let expected_text = counted(expected.total, "live key");
        self.checks.record(names::KEYS, passed, expected_text, found);
        self.checks.annotate_last_check(format!(
            "also compared the key counts of {}",
            counted(prefix_count, "prefix")
        ));
        Ok(())
    }

    /// Checks that the leases match the backup. A lease may be missing only if its TTL has elapsed
    /// since startup.
    async fn check_leases(&mut self, live: &RunningCluster<'_>) -> Result<(), NodeError> {
        let expected = &live.restored.leases_and_auth.leases;
        let Some(client) = live.clients.first() else { return Ok(()) };
        let alive: BTreeSet<i64> = client.lease_ids().await?.into_iter().collect();

        let uptime_seconds = i64::try_from(live.started_at.elapsed().as_secs()).unwrap_or(i64::MAX);
        let may_have_expired = |ttl: i64| ttl <= uptime_seconds.saturating_add(LEASE_GRACE_SECONDS);
        let has_repaired_leases = live.restored.receipt.dangling_leases.is_some();

        let missing =
            expected.iter().filter(|(id, ttl)| !alive.contains(id) && !may_have_expired(**ttl));
        let mut differences: Vec<_> =
            missing.map(|(id, _)| format!("lease {id:x} missing")).collect();
        let extra = alive.iter().filter(|id| !has_repaired_leases && !expected.contains_key(id));
        differences.extend(extra.map(|id| format!("lease {id:x} not in the backup")));
        for (id, ttl) in expected.iter().filter(|(id, _)| alive.contains(id)).take(MAX_TTL_QUERIES)
        {
            match client.granted_ttl(*id).await? {
                Some(granted_ttl) if granted_ttl != *ttl => {
                    differences.push(format!("lease {id:x} with a TTL of {granted_ttl} s"));
                }
                _ => {}
            }
        }

        let expired = expected
            .iter()
            .filter(|(id, ttl)| !alive.contains(id) && may_have_expired(**ttl))
            .count();
        let found = if differences.is_empty() {
            counted(alive.len(), "lease")
        } else {
            join_first_differences(&differences)
        };
        let expected_text = format!("{} with unchanged TTLs", counted(expected.len(), "lease"));
        self.checks.record(names::LEASES, differences.is_empty(), expected_text, found);
        if expired > 0 {
            self.checks.annotate_last_check(format!(
                "{} expired normally after startup",
                counted(expired, "lease")
            ));
        }
        Ok(())
    }

    /// Checks that the users, the roles and the authentication setting match the backup.
    async fn check_auth(&mut self, live: &RunningCluster<'_>) -> Result<(), NodeError> {
        let expected = &live.restored.leases_and_auth;
        let Some(client) = live.clients.first() else { return Ok(()) };

        let mut users = BTreeMap::new();
        for user in client.users().await? {
            let roles = client.roles_of(&user).await?;
            users.insert(user, roles.into_iter().collect::<BTreeSet<_>>());
        }
        let roles: BTreeSet<_> = client.roles().await?.into_iter().collect();
        let is_enabled = is_auth_enabled(live).await?;

        // The drill overwrites the root user to set its own password, so root is not compared.
        let is_unchanged =
            |name: &String| name == "root" || users.get(name) == expected.users.get(name);
        let names: BTreeSet<_> = users.keys().chain(expected.users.keys()).collect();
        let passed = names.iter().all(|name| is_unchanged(name))
            && users.len() == expected.users.len()
            && roles == expected.roles
            && is_enabled == expected.auth_enabled;

        let describe = |users: usize, roles: usize, is_enabled: bool| {
            let state = if is_enabled { "enabled" } else { "disabled" };
            format!(
                "authentication {state}, {}, {}",
                counted(users, "user"),
                counted(roles, "role")
            )
        };
        let expected_text =
            describe(expected.users.len(), expected.roles.len(), expected.auth_enabled);
        let mut found = describe(users.len(), roles.len(), is_enabled);
        if !passed && found == expected_text {
            found.push_str(", but with different names or role assignments");
        }
        self.checks.record(names::AUTH, passed, expected_text, found);
        Ok(())
    }

    async fn check_alarms(&mut self, live: &RunningCluster<'_>) -> Result<(), NodeError> {
        let Some(client) = live.clients.first() else { return Ok(()) };
        let alarms = client.alarms().await?;
        let kinds: Vec<_> = alarms.iter().map(|alarm| alarm.kind.as_str()).collect();
        let found = if kinds.is_empty() { "no alarms".to_owned() } else { kinds.join(", ") };
        self.checks.record_comparison(names::ALARMS, "no alarms", found);
        Ok(())
    }

    /// Checks that a watch from before the restore is rejected, which makes informers relist.
    async fn check_compaction(&mut self, live: &RunningCluster<'_>) -> Result<(), NodeError> {
        let Some(client) = live.clients.first() else { return Ok(()) };
        let compact_revision = client.compact_revision(None).await?;
        let saved_revision = live.restored.manifest.revision;
        let passed =
            compact_revision.is_some_and(|compact_revision| compact_revision > saved_revision);

        let expected = format!("a compaction error for watches from revision {saved_revision}");
        let found = compact_revision.map_or("no compaction".to_owned(), |revision| {
            format!("history compacted up to revision {revision}")
        });
        self.checks.record(names::COMPACTED, passed, expected, found);
        Ok(())
    }
}

/// Counts the keys that start with `prefix` at `revision`. An empty prefix counts all keys.
pub(super) async fn count_keys(
    client: &Client,
    prefix: &str,
    revision: Revision,
) -> Result<u64, NodeError> {
    let mut range_end = prefix.as_bytes().to_vec();
    // A prefix is UTF-8, so incrementing its last byte cannot overflow.
    match range_end.last_mut() {
        Some(last) => *last = last.saturating_add(1),
        None => range_end.push(0),
    }
    let key = if prefix.is_empty() { vec![0] } else { prefix.as_bytes().to_vec() };

    let request = RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        revision: revision.0,
        count_only: true,
        ..RangeRequest::default()
    };
    Ok(u64::try_from(client.range(request).await?.count).unwrap_or(0))
}

/// Returns `true` if etcd rejects a request without credentials.
async fn is_auth_enabled(live: &RunningCluster<'_>) -> Result<bool, NodeError> {
    let options = live.cluster.connect_options(0)?;
    let anonymous =
        Client::connect(&ConnectOptions { user: None, password: None, ..options }).await?;
    match anonymous.current_revision().await {
        Err(error) if error.is_auth_error() => Ok(true),
        other => other.map(|_| false),
    }
}

/// Injects [`Defect::MemberAdded`] by adding a learner with etcdctl.
async fn inject_extra_member(live: &RunningCluster<'_>) {
    let endpoint = live.cluster.endpoints().into_iter().next().unwrap_or_default();
    let mut args = vec![format!("--endpoints={endpoint}")];
    let user = super::etcdctl_user_env_var(&live.cluster);
    args.extend(user.map(|(_, user)| format!("--user={}", user.to_string_lossy())));
    args.extend(
        ["member", "add", "x", "--learner", "--peer-urls=unix://x:2380"].map(str::to_owned),
    );

    let timeout = std::time::Duration::from_secs(10);
    let added = live.restored.etcd_binary.run(Tool::Etcdctl, args, timeout).await;
    tracing::debug!(?added, "tried to add a member to inject a defect");
}

fn join_names(names: &BTreeSet<String>) -> String {
    names.iter().cloned().collect::<Vec<_>>().join(", ")
}

/// Joins the first few differences, and appends the number of omitted ones.
fn join_first_differences(differences: &[String]) -> String {
    let omitted = differences.len().saturating_sub(MAX_LISTED_DIFFERENCES);
    let listed = differences
        .get(..differences.len().min(MAX_LISTED_DIFFERENCES))
        .unwrap_or_default()
        .join(", ");
    if omitted > 0 { format!("{listed} and {omitted} more") } else { listed }
}
