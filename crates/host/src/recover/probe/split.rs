//! Two sets of data that a break separates, and what each has that the other lacks.

use chrono::{DateTime, Utc};
use etcdr_backup::lookup::records::{RecordEvidence, RecordSummary};
use etcdr_schemas::Revision;
use etcdr_schemas::escape::key_text;
use etcdr_schemas::lineage::{BreakKind, Evidence, State};
use etcdr_schemas::plural::counted;
use etcdr_schemas::units::format_point_time;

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
        let evidence = match (first.records, second.records) {
            (Some(first), Some(second)) => first.compare(second),
            _ => RecordEvidence::default(),
        };
        let earlier = first.state_with_records();
        let later = second.state_with_records();
        let verdict = evidence.relate(&earlier, &later);

        // A new control plane may not have created its `kube-system` namespace yet.
        let is_reset = verdict.evidence == Evidence::KubernetesUid
            || verdict.break_kind(&earlier, &later) == Some(BreakKind::Reset)
            || verdict.is_break()
                && earlier.fingerprint.kube_system != later.fingerprint.kube_system
                && evidence.matched < Some(MIN_KUBERNETES_REVISION);

        let mut shared_until = None;
        let mut changed_since = None;
        if is_reset {
            changed_since = Some(Revision::FIRST);
        } else if let (Some(first), Some(second)) = (first.records, second.records) {
            shared_until = first.shared_until(second, evidence);
            changed_since = Some(shared_until.unwrap_or(Revision::FIRST));
        }

        let is_one_lineage = !verdict.is_break()
            && (shared_until.is_some() || is_empty(&earlier) || is_empty(&later));
        let sides =
            [first.to_side(changed_since, is_reset), second.to_side(changed_since, is_reset)];
        (Self { shared_until, sides }, is_one_lineage)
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

impl ObservedSide<'_> {
    /// Returns the state, with what the records add to it.
    fn state_with_records(&self) -> State {
        match self.records {
            Some(records) => records.state(self.state.clone()),
            None => self.state.clone(),
        }
    }

    /// Summarizes this side. `changed_since` is the revision after which its changes count, or
    /// `None` if that is unknown.
    fn to_side(&self, changed_since: Option<Revision>, is_reset: bool) -> Side {
        let Some(records) = self.records else {
            return Side {
                holder: self.holder.clone(),
                revision: self.state.revision,
                keys: None,
                changes: None,
                has_client_writes: !is_empty(&self.state),
                last_key: None,
            };
        };

        let changes = changed_since.map(|since| records.changes_after(since));
        let has_client_writes = if is_reset {
            records.last_client_write.is_some()
        } else {
            changes != Some(0) && !is_empty(&self.state)
        };
        Side {
            holder: self.holder.clone(),
            revision: records.last_revision(),
            keys: records.key_count(),
            changes,
            has_client_writes,
            last_key: records.last_key.as_deref().map(key_text),
        }
    }
}

fn is_empty(state: &State) -> bool {
    state.revision <= Revision::FIRST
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
        match self.changes {
            Some(count) => counted(count, "change"),
            None => "an unknown number of changes".to_owned(),
        }
    }

    fn describe(&self) -> String {
        let keys = match self.keys {
            Some(count) => counted(count, "key"),
            None => "an unknown number of keys".to_owned(),
        };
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
            text += &format!(", backed up at {} UTC", format_point_time(*at));
        }
        text
    }
}
