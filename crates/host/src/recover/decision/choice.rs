//! The options between which the operator chooses: a source, or one side of a break.

use etcdr_backup::lookup::{Ambiguity, NO_PUBLIC_KEY, Unverified};
use etcdr_repository::SnapshotName;
use etcdr_schemas::units::format_point_time;
use etcdr_schemas::{Revision, Subcommand};
use etcdr_setup::support::alternative::{Alternative, PinnedPoint};

use super::Case;
use crate::recover::plan::SourceChoiceReason;
use crate::recover::preflight::clients::ClientImpact;
use crate::recover::probe::split::{Holder, Side, Split};
use crate::recover::request::{Action, LeaseChoice, Request};
use crate::recover::step::{Place, Step};

impl Case<'_> {
    /// Returns the reason for a choice of the source, and one command per source. Each command
    /// previews that restore and prints the commands that execute it.
    pub(super) fn source_choices(self, reason: SourceChoiceReason) -> Vec<Step> {
        let Self { request, facts, .. } = self;
        let reason = match reason {
            SourceChoiceReason::Split => {
                return self.choose_between_backups_and_others(request.force);
            }
            SourceChoiceReason::Unverified => return self.signature_choices(),
            SourceChoiceReason::SeveralLostEnds => {
                "The cluster lost data more than once, and no backup has all of it."
            }
            SourceChoiceReason::OrderUnknown => {
                "The dates and the revisions disagree about which backup is newer."
            }
            SourceChoiceReason::SeveralLiveClusters => {
                "Several live clusters share this cluster name."
            }
            SourceChoiceReason::CorruptAlarm => {
                "etcd raised a CORRUPT alarm, so the newest data may be corrupt."
            }
            SourceChoiceReason::MassDeletion => {
                "Many objects were deleted recently, so they are missing from the newest data."
            }
            SourceChoiceReason::BackupsFromClone => {
                "The newest backups are from a clone at other addresses."
            }
            SourceChoiceReason::WalNeedsEmptyBase => {
                "The database is lost, but its WAL seems to contain the cluster's whole history. \
                 Use the WAL only if no data was ever restored into this cluster."
            }
            SourceChoiceReason::EtcdReplaysMore => {
                "A restore cannot replay the last writes in the WAL. To keep them, copy the data \
                 directory, and start etcd once with --force-new-cluster instead."
            }
            SourceChoiceReason::LockedWal => {
                let why = "etcd is running on a corrupt database, and its WAL may contain writes \
                           that are not in any backup. Stop etcd so that the WAL can be examined:";
                return vec![self.order(why, Action::Stop).and_then(&self.diagnosis().render())];
            }
        };

        let mut choices = Vec::new();
        if facts.local_restorable_revision() > Some(Revision::FIRST)
            && let Some(data) = &facts.database
        {
            let action = Action::RestoreDirectory(data.directory().to_owned());
            choices.push(self.option("Or:", action, request.force));
        }

        let mut points = facts.backups.offered_recovery_points();
        points.retain(|point| point.revision != Some(Revision::FIRST));
        for name in points.iter().map(|point| &point.name).chain(&facts.backups.disputed) {
            if let Some(name) = parse_pinned_name(name) {
                choices.push(self.option("Or:", Action::RestoreBackup(name), request.force));
            }
        }

        if let Some(first) = choices.first_mut() {
            first.why = format!("{reason} Choose a source. These commands only show a preview:");
        }
        choices
    }

    /// Returns one preview for each recovery point that a moving name could mean.
    pub(super) fn meanings_of_name(self, ambiguity: &Ambiguity) -> Vec<Step> {
        let Ambiguity { name, chosen, alternatives, unverified, .. } = ambiguity;
        let causes = ambiguity.causes();
        let mut choices = vec![Step::text(format!("Choose what `{name}` means: {causes}."))];
        for Alternative { point, kind } in alternatives {
            choices.extend(self.preview_of(kind.label(), point, None));
        }
        choices.extend(self.preview_of(&format!("what `{name}` resolves to"), chosen, None));
        if let Some(Unverified { chosen: point, key_file: None, .. }) = unverified {
            let label = "the unverified data, if you know who stored it";
            choices.extend(self.preview_of(label, point, Some(NO_PUBLIC_KEY)));
        }
        choices
    }

    fn preview_of(
        self,
        label: &str,
        point: &PinnedPoint,
        public_key: Option<&str>,
    ) -> Option<Step> {
        let action = Action::RestoreBackup(parse_pinned_name(&point.name)?);
        let mut preview = self.request.follow_up_with_move(action).forced(self.request.force);
        if let Some(repository) = &point.repository {
            preview.set_global_flag("--repository", repository.clone());
        }
        if let Some(key) = public_key {
            preview.set_global_flag("--public-key", key.to_owned());
        }
        let why = format!("For {label} (revision {}), start with this preview:", point.revision);
        Some(Step::recover(Place::Option, why, preview))
    }

    /// Returns the previews of the signed data, of this host's data and of the unverified backup.
    fn signature_choices(self) -> Vec<Step> {
        let Self { request, facts, .. } = self;
        let Some(unverified) = &facts.backups.unverified else { return Vec::new() };
        let mut choices = vec![Step::text(format!("Choose a source: {}.", unverified.cause))];

        if let Some(point) = &unverified.signed
            && let Ok(name) = point.name.parse()
        {
            let mut signed = request.follow_up_with_move(Action::RestoreBackup(name));
            if let Some(key_file) = &unverified.key_file {
                signed.set_global_flag("--public-key", key_file.display().to_string());
            }
            let why = "To restore the signed data, start with this preview:";
            choices.push(Step::recover(Place::Option, why, signed.forced(request.force)));
        }
        if facts.local_restorable_revision() > Some(Revision::FIRST) {
            let action = Action::RestoreDirectory(facts.data_dir.clone());
            choices.push(self.option("For the data of this host:", action, request.force));
        }
        let why = "If you know who stored the unverified data:";
        choices.push(self.restore_backup(why, &unverified.chosen.name, request.force));
        choices
    }

    /// Returns the previews of `action` between which the operator chooses if its source has old
    /// leases.
    pub(super) fn lease_choices(self, action: &Action, impact: &ClientImpact) -> Vec<Step> {
        let preview = self.request.follow_up_with_move(action.clone()).forced(self.request.force);
        let keep = Request { leases: Some(LeaseChoice::Keep), ..preview.clone() };
        let drop = Request { leases: Some(LeaseChoice::Drop), ..preview };

        let why_keep = format!(
            "The source may be older than the cluster's last state, and has leased keys: {}. A \
             kept lease gets its full TTL again, which can revive a lock that had expired. To keep \
             the keys, start with this preview:",
            impact.describe_leased_keys()
        );
        let why_drop = "Or drop the keys. This frees every lock, so their holders must be stopped:";
        vec![
            Step::recover(Place::Option, why_keep, keep),
            Step::recover(Place::Option, why_drop, drop),
        ]
    }

    /// Returns one option for keeping the backups, and one for keeping each side that a break
    /// separates from them. The commands only show a preview. `force` adds `--restore` to them.
    pub(super) fn choose_between_backups_and_others(self, force: bool) -> Vec<Step> {
        let facts = self.facts;
        let Some(Split { sides: [saved, _], .. }) = facts.backup_splits.first() else {
            return Vec::new();
        };
        let others = facts.backup_splits.iter().map(|Split { sides: [_, other], .. }| other);
        let lost: Vec<_> = others.map(describe_loss).collect();
        let why = format!(
            "Choose the data to keep. To restore {} and discard {}, start with this preview:",
            saved.name(),
            lost.join(" and ")
        );

        let mut choices = vec![self.restore_side(&why, saved, force)];
        for point in &facts.backups.other_lost_ends {
            let why = format!(
                "Or, to restore the data that was backed up at {} and also lost, start with this \
                 preview:",
                format_point_time(point.at) + " UTC"
            );
            choices.push(self.restore_backup(&why, &point.name, force));
        }
        for Split { sides: [saved, other], .. } in &facts.backup_splits {
            let keep = format!(
                "Or, to keep the data of {} without {}",
                other.name(),
                describe_loss(saved)
            );
            let is_serving = facts
                .state_of(&other.holder)
                .is_some_and(|state| state.status_if_serving().is_some());
            if is_serving {
                choices.push(Step::text(format!("{keep}, do nothing.")));
            } else if other.revision > Revision::FIRST {
                let why = format!("{keep}, start with this preview{}:", place(other));
                choices.push(self.restore_side(&why, other, force));
            }
        }
        choices
    }

    /// Turns the steps that join hosts to another cluster into one of two options. `discarded` is
    /// the side that the joins discard, and `kept` the side of the cluster that they join.
    pub(super) fn choose_between_clusters(
        self,
        (discarded, kept): (&Side, &Side),
        mut joins: Vec<Step>,
    ) -> Vec<Step> {
        for join in &mut joins {
            join.why = format!(
                "To keep the data of {} and discard {}, join that cluster. The discarded data \
                 stays in the old data directory:",
                kept.name(),
                describe_loss(discarded)
            );
        }

        let choose = Step::new(
            Place::Option,
            "Two clusters have different data, and only one can be kept. Choose one of the options \
             below. To see what the backups contain:",
            [self.request.render_command(Subcommand::Timeline.command())],
        );
        let why = format!(
            "Or, to keep the data of {} and discard {}, start with this preview{}:",
            discarded.name(),
            describe_loss(kept),
            place(discarded)
        );
        let mut steps = vec![choose];
        steps.extend(joins);
        steps.push(self.restore_side(&why, discarded, true));
        steps
    }

    /// Returns the option that previews a restore of `side`. Another host's data directory may have
    /// another path, so the command for a peer is the diagnosis, which prints that path.
    fn restore_side(self, why: &str, side: &Side, force: bool) -> Step {
        match &side.holder {
            Holder::Backup(name, _) => self.restore_backup(why, name, force),
            Holder::ThisHost(_) => {
                self.option(why, Action::RestoreDirectory(self.facts.data_dir.clone()), force)
            }
            Holder::Peer(_) => Step::recover(Place::Described, why, self.diagnosis()),
        }
    }

    fn restore_backup(self, why: &str, name: &str, force: bool) -> Step {
        match name.parse() {
            Ok(name) => self.option(why, Action::RestoreBackup(name), force),
            Err(_) => Step::text(why),
        }
    }

    pub(super) fn option(self, why: &str, action: Action, force: bool) -> Step {
        Step::recover(Place::Option, why, self.request.follow_up_with_move(action).forced(force))
    }
}

/// Parses a name that has no time, and may be that of an external file.
fn parse_pinned_name(name: &str) -> Option<SnapshotName> {
    SnapshotName::parse_with_file_names(name, |_| Err(String::new())).ok()
}

fn describe_loss(side: &Side) -> String {
    format!("{} on {}", side.describe_changes(), side.name())
}

/// Returns the words that say where to run the command that restores `side`.
fn place(side: &Side) -> String {
    match &side.holder {
        Holder::ThisHost(name) | Holder::Peer(name) => format!(" on {name}"),
        Holder::Backup(..) => String::new(),
    }
}
