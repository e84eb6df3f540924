//! What the restored cluster holds, and who it is.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_node::{Client, ConnectOptions, Error as NodeError, Tool};
use etcdr_schemas::Revision;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::pb::etcd::RangeRequest;
use etcdr_schemas::plural::counted;

use super::super::abort::Abort;
use super::super::defects::Defect;
use super::super::names;
use super::super::rehearsal::Rehearsal;
use super::Live;

/// Leases whose time to live is asked for one by one.
const MAX_ASKED: usize = 500;
/// Names that a difference lists.
const SHOWN: usize = 5;
/// etcd extends a lease at its start, and expires it some time after it is due.
const LEASE_GRACE: i64 = 2;

impl Rehearsal<'_> {
    pub(super) async fn held(&mut self, live: &mut Live<'_>) -> Result<(), Abort> {
        if self.breaks(Defect::MemberAdded) {
            add_a_member(live).await;
        }
        let outcomes = [
            (names::VOTERS, self.voters(live).await),
            (names::HASH_LIVE, self.hashes(live).await),
            (names::KEYS, self.keys(live).await),
            (names::LEASES, self.leases(live).await),
            (names::AUTH, self.auth(live).await),
            (names::ALARMS, self.alarms(live).await),
            (names::COMPACTED, self.compacted(live).await),
        ];
        for (check, outcome) in outcomes {
            if let Err(error) = outcome {
                return Err(live.abort(check, "a response from etcd", &error).await);
            }
        }
        Ok(())
    }

    async fn voters(&mut self, live: &Live<'_>) -> Result<(), NodeError> {
        let planned = live.restored.receipt.plan.members.iter();
        let planned: BTreeSet<_> =
            planned.map(|member| format!("{} {}", member.name, member.id)).collect();
        let mut found = planned.clone();
        for client in &live.clients {
            let members = client.member_list(true).await?;
            let text = |member: &Member| {
                let learner = if member.learner { " (learner)" } else { "" };
                format!("{} {}{learner}", member.name, member.id)
            };
            found = members.iter().map(text).collect();
            if found != planned {
                break;
            }
        }
        self.checks.equal(names::VOTERS, list(&planned), list(&found));
        Ok(())
    }

    /// Each member's hash of the key space must be the one that was computed from the files.
    async fn hashes(&mut self, live: &Live<'_>) -> Result<(), NodeError> {
        let computed = live.restored.receipt.hash_kv;
        let expected = format!("{} at revision {}", computed.hash, computed.revision);
        let mut found = Vec::new();
        for (name, client) in self.names().iter().zip(&live.clients) {
            let reply = match client.hash_kv(Some(computed.revision)).await {
                // etcd 3.4 gives none for the revision up to which it is compacted, unless that is
                // the current one.
                Err(NodeError::Revision { .. }) => client.hash_kv(None).await?,
                other => other?,
            };
            if reply.revision != computed.revision {
                let why = "a lease expired after startup, and this etcd version can only hash the \
                     current revision";
                self.checks.unchecked(names::HASH_LIVE, expected, why);
                return Ok(());
            }
            found.push((name, reply.hash));
        }
        let good = found.iter().all(|(_, hash)| *hash == computed.hash);
        let found: Vec<_> = found.iter().map(|(name, hash)| format!("{name} {hash}")).collect();
        self.checks.holds(names::HASH_LIVE, good, expected, found.join(", "));
        Ok(())
    }

    async fn keys(&mut self, live: &Live<'_>) -> Result<(), NodeError> {
        let (expected, at) = (&live.restored.keys, live.restored.receipt.hash_kv.revision);
        let Some(client) = live.clients.first() else { return Ok(()) };
        let total = count(client, "", at).await?;
        let mut differing = Vec::new();
        for (prefix, keys) in &expected.by_prefix {
            let found = count(client, prefix, at).await?;
            if found != *keys {
                differing
                    .push(format!("{} under {prefix} instead of {keys}", counted(found, "key")));
            }
        }
        differing.truncate(SHOWN);
        let prefixes = expected.by_prefix.len();
        let good = total == expected.total && differing.is_empty();
        let found = match differing.as_slice() {
            [] => counted(total, "live key"),
            some => format!("{}; {}", counted(total, "live key"), some.join(", ")),
        };
        let wanted = counted(expected.total, "live key");
        self.checks.holds(names::KEYS, good, wanted, found);
        self.checks
            .remark(format!("also compared the key counts of {}", counted(prefixes, "prefix")));
        Ok(())
    }

    /// Leases that are shorter than the cluster is up may be gone, and no others.
    async fn leases(&mut self, live: &Live<'_>) -> Result<(), NodeError> {
        let expected = &live.restored.records.leases;
        let Some(client) = live.clients.first() else { return Ok(()) };
        let alive: BTreeSet<i64> = client.lease_ids().await?.into_iter().collect();
        let up = i64::try_from(live.since.elapsed().as_secs()).unwrap_or(i64::MAX);
        let due = |ttl: i64| ttl <= up.saturating_add(LEASE_GRACE);
        let repaired = live.restored.receipt.dangling_leases.is_some();
        let missing = expected.iter().filter(|(id, ttl)| !alive.contains(id) && !due(**ttl));
        let mut wrong: Vec<_> = missing.map(|(id, _)| format!("lease {id:x} missing")).collect();
        let extra = alive.iter().filter(|id| !repaired && !expected.contains_key(id));
        wrong.extend(extra.map(|id| format!("lease {id:x} not in the backup")));
        for (id, ttl) in expected.iter().filter(|(id, _)| alive.contains(id)).take(MAX_ASKED) {
            match client.granted_ttl(*id).await? {
                Some(found) if found != *ttl => {
                    wrong.push(format!("lease {id:x} with a TTL of {found} s"));
                }
                _ => {}
            }
        }
        let expired = expected.iter().filter(|(id, ttl)| !alive.contains(id) && due(**ttl)).count();
        let found = if wrong.is_empty() { counted(alive.len(), "lease") } else { shown(&wrong) };
        let wanted = format!("{} with unchanged TTLs", counted(expected.len(), "lease"));
        self.checks.holds(names::LEASES, wrong.is_empty(), wanted, found);
        if expired > 0 {
            self.checks
                .remark(format!("{} expired normally after startup", counted(expired, "lease")));
        }
        Ok(())
    }

    async fn auth(&mut self, live: &Live<'_>) -> Result<(), NodeError> {
        let expected = &live.restored.records;
        let Some(client) = live.clients.first() else { return Ok(()) };
        let mut users = BTreeMap::new();
        for user in client.users().await? {
            let roles = client.roles_of(&user).await?;
            users.insert(user, roles.into_iter().collect::<BTreeSet<_>>());
        }
        let roles: BTreeSet<_> = client.roles().await?.into_iter().collect();
        let enabled = asks_for_a_user(live).await?;
        // Whoever is root there has a password of the drill's own.
        let same = |name: &String| name == "root" || users.get(name) == expected.users.get(name);
        let names: BTreeSet<_> = users.keys().chain(expected.users.keys()).collect();
        let good = names.iter().all(|name| same(name))
            && users.len() == expected.users.len()
            && roles == expected.roles
            && enabled == expected.auth_enabled;
        let text = |users: usize, roles: usize, enabled: bool| {
            let state = if enabled { "enabled" } else { "disabled" };
            format!(
                "authentication {state}, {}, {}",
                counted(users, "user"),
                counted(roles, "role")
            )
        };
        let wanted = text(expected.users.len(), expected.roles.len(), expected.auth_enabled);
        let mut found = text(users.len(), roles.len(), enabled);
        if !good && found == wanted {
            found.push_str(", but with different names or role assignments");
        }
        self.checks.holds(names::AUTH, good, wanted, found);
        Ok(())
    }

    async fn alarms(&mut self, live: &Live<'_>) -> Result<(), NodeError> {
        let Some(client) = live.clients.first() else { return Ok(()) };
        let alarms = client.alarms().await?;
        let kinds: Vec<_> = alarms.iter().map(|alarm| alarm.kind.as_str()).collect();
        let found = if kinds.is_empty() { "no alarms".to_owned() } else { kinds.join(", ") };
        self.checks.equal(names::ALARMS, "no alarms", found);
        Ok(())
    }

    /// A watch from before the restore must be refused: informers then read everything anew.
    async fn compacted(&mut self, live: &Live<'_>) -> Result<(), NodeError> {
        let Some(client) = live.clients.first() else { return Ok(()) };
        let found = client.compact_revision(None).await?;
        let restored = live.restored.manifest.revision;
        let good = found.is_some_and(|found| found > restored);
        let expected = format!("a compaction error for watches from revision {restored}");
        let found = found.map_or("no compaction".to_owned(), |found| {
            format!("history compacted up to revision {found}")
        });
        self.checks.holds(names::COMPACTED, good, expected, found);
        Ok(())
    }
}

/// Keys that begin with a prefix; all for none.
pub(super) async fn count(client: &Client, prefix: &str, at: Revision) -> Result<u64, NodeError> {
    let mut end = prefix.as_bytes().to_vec();
    // Prefixes are text: their last byte can be raised.
    match end.last_mut() {
        Some(last) => *last = last.saturating_add(1),
        None => end.push(0),
    }
    let key = if prefix.is_empty() { vec![0] } else { prefix.as_bytes().to_vec() };
    let request = RangeRequest {
        key: key.into(),
        range_end: end.into(),
        revision: at.0,
        count_only: true,
        ..RangeRequest::default()
    };
    Ok(u64::try_from(client.range(request).await?.count).unwrap_or(0))
}

/// Whether somebody without a name is refused.
async fn asks_for_a_user(live: &Live<'_>) -> Result<bool, NodeError> {
    let known = live.cluster.connect_options(0)?;
    let nobody = Client::connect(&ConnectOptions { user: None, password: None, ..known }).await?;
    match nobody.current_revision().await {
        Err(error) if error.is_about_identity() => Ok(true),
        other => other.map(|_| false),
    }
}

/// The defect of one member more.
async fn add_a_member(live: &Live<'_>) {
    let endpoint = live.cluster.endpoints().into_iter().next().unwrap_or_default();
    let mut args = vec![format!("--endpoints={endpoint}")];
    let user = super::user(&live.cluster);
    args.extend(user.map(|(_, user)| format!("--user={}", user.to_string_lossy())));
    args.extend(
        ["member", "add", "x", "--learner", "--peer-urls=unix://x:2380"].map(str::to_owned),
    );
    let limit = std::time::Duration::from_secs(10);
    let added = live.restored.binary.run(Tool::Etcdctl, args, limit).await;
    tracing::debug!(?added, "tried to add a member to inject a defect");
}

fn list(names: &BTreeSet<String>) -> String {
    names.iter().cloned().collect::<Vec<_>>().join(", ")
}

fn shown(all: &[String]) -> String {
    let more = all.len().saturating_sub(SHOWN);
    let first = all.get(..all.len().min(SHOWN)).unwrap_or_default().join(", ");
    if more > 0 { format!("{first} and {more} more") } else { first }
}
