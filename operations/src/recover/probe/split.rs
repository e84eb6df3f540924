//! Two sets of data that a break separates, and what each has that the other lacks.

use chrono::{DateTime, Utc};
use etcdr_schemas::Revision;
use etcdr_schemas::escape::key_text;
use etcdr_schemas::lineage::{BreakKind, Evidence, State};
use etcdr_schemas::plural::counted;

use crate::lookup::records::{RecordEvidence, RecordSummary};

/// A revision that every Kubernetes cluster passes while it starts. Two clusters can have identical
/// records below it.
const MIN_KUBERNETES_REVISION: Revision = Revision(64);

/// The two sides of a break. A recovery keeps only one of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Split {
    /// The last revision that both sides are known to have, or `None` if they share nothing.
    pub(crate) shared_until: Option<Revision>,
    pub(crate) sides: [Side; 2],
}

/// The data on one side of a break.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Side {
    pub(crate) holder: Holder,
    pub(crate) revision: Revision,
    /// The number of live keys, if known.
    pub(crate) keys: Option<usize>,
    /// The number of revisions that were written since the break, if known. It is too high if
    /// compaction has removed the last shared records.
    pub(crate) changes: Option<u64>,
    /// `true` unless discarding this side is known to lose no write of a client.
    pub(crate) has_client_writes: bool,
    /// The key of the last change, if known.
    pub(crate) last_key: Option<String>,
}

/// The place where the data of a [`Side`] is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Holder {
    /// A recovery point, with its pinned name and its time.
    Backup(String, DateTime<Utc>),
    /// This host's member or data directory, with its label.
    ThisHost(String),
    /// The member with this label on another host.
    Peer(String),
}

/// The observations from which a [`Side`] is derived.
#[derive(Debug, Clone)]
pub(crate) struct ObservedSide<'a> {
    pub(crate) holder: Holder,
    pub(crate) state: State,
    /// The records, or `None` if they cannot be read.
    pub(crate) records: Option<&'a RecordSummary>,
}

impl Split {
    /// Compares two sides. Also returns `true` if they are known to share a history without a
    /// break.
    pub(crate) fn between(first: &ObservedSide<'_>, second: &ObservedSide<'_>) -> (Self, bool) {
        let records = first.records.zip(second.records);
        let evidence = records.map_or_else(RecordEvidence::default, |(a, b)| a.compare(b));
        let states = [first, second].map(|side| match side.records {
            Some(records) => records.state(side.state.clone()),
            None => side.state.clone(),
        });
        let [earlier, later] = &states;
        let verdict = evidence.relate(earlier, later);

        // A new control plane may not have created its `kube-system` namespace yet.
        let is_reset = verdict.evidence == Evidence::KubernetesUid
            || verdict.break_kind(earlier, later) == Some(BreakKind::Reset)
            || verdict.is_break()
                && earlier.fingerprint.kube_system != later.fingerprint.kube_system
                && evidence.matched < Some(MIN_KUBERNETES_REVISION);
        let shared = records.and_then(|(a, b)| a.shared_until(b, evidence)).filter(|_| !is_reset);
        let is_empty = |state: &State| state.revision <= Revision::FIRST;
        let is_one_lineage =
            !verdict.is_break() && (shared.is_some() || states.iter().any(is_empty));

        let to_side = |side: &ObservedSide<'_>| {
            let since = shared.unwrap_or(Revision::FIRST);
            let changes = side.records.filter(|_| is_reset || records.is_some());
            let changes = changes.map(|records| records.changes_after(since));
            let has_client_writes = match side.records {
                Some(records) if is_reset => records.last_client_write.is_some(),
                _ => changes != Some(0) && !is_empty(&side.state),
            };
            Side {
                holder: side.holder.clone(),
                revision: side.records.map_or(side.state.revision, RecordSummary::last_revision),
                keys: side.records.and_then(RecordSummary::key_count),
                changes,
                has_client_writes,
                last_key: side
                    .records
                    .and_then(|records| records.last_key.as_deref())
                    .map(key_text),
            }
        };
        (Self { shared_until: shared, sides: [first, second].map(to_side) }, is_one_lineage)
    }

    /// Returns `true` if each side has writes that choosing the other would discard.
    pub(crate) fn needs_choice(&self) -> bool {
        self.sides.iter().all(|side| side.has_client_writes)
    }

    /// Returns the side that this host has, if any.
    pub(crate) fn own_side(&self) -> Option<&Side> {
        self.sides.iter().find(|side| matches!(side.holder, Holder::ThisHost(_)))
    }

    /// Describes both sides, in three sentences.
    pub(crate) fn describe(&self) -> [String; 3] {
        let [first, second] = &self.sides;
        let names = format!("The data of {} and {}", first.name(), second.name());
        let relation = match self.shared_until {
            Some(revision) => format!("{names} is the same up to revision {revision}"),
            None => format!("{names} has no known history in common"),
        };
        [relation, first.describe(), second.describe()]
    }
}

impl Side {
    /// Returns a noun phrase for the side's holder.
    pub(crate) fn name(&self) -> String {
        match &self.holder {
            Holder::Backup(name, _) => format!("backup {name}"),
            Holder::ThisHost(name) | Holder::Peer(name) => name.clone(),
        }
    }

    /// Returns a noun phrase for the changes that only this side has.
    pub(crate) fn describe_changes(&self) -> String {
        self.changes
            .map_or_else(|| "an unknown number of changes".to_owned(), |n| counted(n, "change"))
    }

    fn describe(&self) -> String {
        let keys =
            self.keys.map_or_else(|| "an unknown number of keys".to_owned(), |n| counted(n, "key"));
        let mut text = format!(
            "On {}: {keys}, and {} that the other side lacks. The last change is revision {}",
            self.name(),
            self.describe_changes(),
            self.revision
        );
        if let Some(key) = &self.last_key {
            text += &format!(", to {key}");
        }
        if let Holder::Backup(_, at) = &self.holder {
            text += &format!(", backed up at {}", at.format("%F %T UTC"));
        }
        text
    }
}
