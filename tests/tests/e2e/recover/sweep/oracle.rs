//! The conditions that a command must meet under any one fault.

use etcdr_tests::backup::assert_matches_schema;

use super::commands::{Case, Expected, Kind, Run};
use super::faults::{Fault, Role, Target};
use super::scene::Scene;

pub(super) struct Trial<'a> {
    pub(super) case: &'a Case,
    /// The result without a fault.
    pub(super) baseline: &'a Run,
    pub(super) target: &'a Target,
    pub(super) fault: Fault,
}

fn require(condition: bool, violation: &str, run: &Run) -> Result<(), String> {
    let Run { revision, output, .. } = run;
    if condition { Ok(()) } else { Err(format!("{violation} (revision {revision:?})\n{output:?}")) }
}

impl Trial<'_> {
    /// Runs the command with the fault, and returns the first violation.
    pub(super) fn check(&self, scene: &mut Scene) -> Result<(), String> {
        let Self { case, baseline, target, fault } = *self;
        case.prepare(scene);
        fault.apply(scene, target);
        let run = case.run(scene, &case.command_line());
        let has_moved_on =
            self.check_result(scene, &run).and_then(|()| self.check_way_forward(scene, &run));
        let is_repaired = fault.remove(scene, target);

        if has_moved_on? || !is_repaired || run.revision.is_some() {
            return Ok(());
        }
        let again = case.run(scene, &case.command_line());
        require(again.revision == baseline.revision, "it fails after the repair", &again)
    }

    fn check_result(&self, scene: &Scene, run: &Run) -> Result<(), String> {
        let Self { case, baseline, target, fault } = *self;
        let (code, name) = (run.output.code, target.name());
        let text = run.output.stdout_text() + &run.output.stderr;
        let is_named = text.contains(&name);
        let is_same = run.revision == baseline.revision;
        if run.report.is_object() {
            assert_matches_schema(&run.report);
        }

        let has_fired = match (fault, target.role) {
            (Fault::OtherRecipient, _) => {
                run.opened.iter().any(|it| it.to_str().unwrap().contains(&name))
            }
            (Fault::EndOfListing, _) => scene.bucket.has_shortened_a_listing(),
            // The loader reports a library that it cannot preload.
            (Fault::Clock(_), _) => !text.contains("LD_PRELOAD"),
            (_, Role::Space) => {
                is_named || run.opened.iter().any(|it| it.starts_with(scene.path(&name)))
            }
            _ => run.opened.contains(&scene.path(&target.path)),
        };
        require(has_fired || is_named, "the fault never fired", run)?;
        require(matches!(code, 0..=21 | 64) && !text.contains("panicked"), "it crashed", run)?;
        require(run.revision != Some(-1), "the cluster never had this data", run)?;
        require(is_same || code != 0, "the data differs silently", run)?;
        require(is_same || is_named, "the output does not name the file", run)?;
        require(run.deleted.is_subset(&baseline.deleted), "it deletes more", run)?;
        let is_protected = run.protected.is_superset(&baseline.protected);
        require(is_protected || code != 0, "the replica is silently less protected", run)?;
        require(baseline.output.code == 0 || code != 0, "the fault hides a warning", run)?;

        let is_unaffected = is_same && (code == baseline.output.code || code == 3 && is_named);
        require(is_unaffected || case.needs(target.role), "an unneeded file has an effect", run)?;

        let has_other_disk = matches!(case.kind, Kind::Recover | Kind::Diagnose) && name == "tmp";
        require(is_same || !has_other_disk, "it does not use the data disk instead", run)?;

        let is_corrupt = matches!(fault, Fault::Truncated | Fault::FlippedBit);
        let is_older = !is_same && run.revision.is_some() && !is_corrupt;
        // A refusal has no report, and prints the same warnings.
        let is_offered = !run.output.offered_names().is_empty();
        let is_listed = run.report["unevaluated"].to_string().contains(&name) || is_offered;
        match case.kind {
            Kind::Recover | Kind::Join => require(!is_older, "it gives up data unasked", run),
            Kind::Restore | Kind::Diagnose => {
                require(!is_older || is_listed, "it is not listed", run)
            }
            _ => Ok(()),
        }
    }

    /// Runs the command that a refused recovery prints. Returns `false` if none was needed.
    fn check_way_forward(&self, scene: &mut Scene, run: &Run) -> Result<bool, String> {
        let is_refused = match self.case.kind {
            Kind::Recover => run.revision.is_none(),
            Kind::Join => run.output.code == 21 && run.report["unevaluated"].is_array(),
            _ => false,
        };
        let Some(readable) = self.newest_readable(scene).filter(|_| is_refused) else {
            return Ok(false);
        };
        let last = run.report["instructions"].as_array().and_then(|steps| steps.last());
        let command = last.and_then(|step| step["commands"][0].as_str()).unwrap_or_default();
        let is_offered = run.output.code == 21 && command.contains("--yes");
        require(is_offered && run.report["steps"][0].is_null(), "there is no way forward", run)?;

        let next = self.case.run(scene, &format!("{command} -o json"));
        require(next.revision == Some(readable), "the way forward misses readable data", &next)?;
        Ok(true)
    }

    /// Returns the newest revision that does not depend on the faulty file, or `None` if only a
    /// repair helps.
    fn newest_readable(&self, scene: &Scene) -> Option<i64> {
        let has_member = self.case.expected == Expected::Everything;
        match self.target.role {
            Role::Settings | Role::Space | Role::Clock => None,
            _ if self.case.kind == Kind::Join => Some(scene.archived),
            Role::Wal => Some(scene.archived),
            _ if has_member => Some(scene.last_revision()),
            Role::Listing => None,
            Role::Segment => self.target.first_revision.map(|first| first - 1),
            Role::Archive => Some(scene.newest_snapshot().revision().0),
            _ => Some(scene.archived),
        }
    }
}
