//! The effect of skipped data on each kind of request.

use etcdr_recovery::Error as RecoveryError;
use etcdr_schemas::Revision;
use etcdr_setup::support::skipped::SkippedData;

use super::super::omissions::Omissions;
use super::super::plan::RestoreSource;
use super::super::report::findings::describe_restore_source;
use super::super::request::{Action, JoinOptions};
use super::{DOWN, FactsChange, PEERS_DOWN, facts_with};
use crate::Error;

fn unreadable() -> SkippedData {
    SkippedData::unreadable_file("file", "I/O error")
}

const WAL: FactsChange = |f| f.database.as_mut().unwrap().skipped.push(unreadable());
const SEGMENT: FactsChange = |f| f.backups.skipped.push(unreadable());
const OLD_SEGMENT: FactsChange =
    |f| f.backups.skipped.push(unreadable().reaching(Some(Revision(100))));
const CORRUPT: FactsChange = |f| f.backups.skipped.push(SkippedData::corrupt("file", "checksum"));
const OUTAGE: FactsChange = |f| {
    f.backups
        .skipped
        .push(SkippedData::unreachable("bucket", &Error::Recovery(RecoveryError::NoCondition)));
};
const OWN_DIRECTORY: FactsChange = |f| f.requested_database = f.database.clone();
const AS_FILE: FactsChange = |f| f.is_file_requested = true;

#[derive(Debug, PartialEq)]
enum Effect {
    None,
    Named,
    Warns,
    Stops,
}

fn effect(omissions: &Omissions) -> Effect {
    match omissions.blockers() {
        Some(_) => Effect::Stops,
        None if omissions.affect_result() => Effect::Warns,
        None if omissions.is_empty() => Effect::None,
        None => Effect::Named,
    }
}

#[test]
fn only_a_source_that_etcdr_chose_is_stopped_by_unreadable_data() {
    let to = |name: &str| Action::RestoreBackup(name.parse().unwrap());
    let from = || Action::RestoreDirectory("/d".into());
    let cases: [(Action, &[FactsChange], Effect); 14] = [
        (Action::Recover, &[], Effect::None),
        (Action::Recover, &[WAL], Effect::Stops),
        (Action::Recover, &[SEGMENT], Effect::Stops),
        (Action::Recover, &[OLD_SEGMENT], Effect::None),
        (Action::Recover, &[CORRUPT], Effect::Warns),
        (Action::Recover, &[OUTAGE], Effect::Warns),
        (to("now"), &[WAL], Effect::Stops),
        (to("latest"), &[WAL], Effect::Stops),
        (to("abc123"), &[WAL, SEGMENT], Effect::Named),
        (to("@r90@000000000000000a-0000"), &[WAL], Effect::Named),
        (from(), &[WAL, OWN_DIRECTORY], Effect::Stops),
        (from(), &[WAL, OWN_DIRECTORY, AS_FILE], Effect::Named),
        (from(), &[SEGMENT, OWN_DIRECTORY], Effect::Named),
        (Action::Undo, &[WAL, OWN_DIRECTORY], Effect::Stops),
    ];
    for (row, (action, changes, expected)) in cases.into_iter().enumerate() {
        let facts = facts_with(changes);
        let source = RestoreSource::from_name("@r100".parse().unwrap());
        let omissions = Omissions::of_restore(&action, &facts, source.revision, &[]);
        assert_eq!(effect(&omissions), expected, "row {row}");
        let text = describe_restore_source(&facts, &source, &omissions);
        assert_eq!(text.contains("most recent"), expected == Effect::None, "row {row}");
    }
}

#[test]
fn unreadable_wal_stops_only_a_join_to_another_cluster() {
    let options = |wait, rollback| JoinOptions { wait, rollback, seed_revision: None };
    let cases: [(&[FactsChange], _, _); 4] = [
        (&[DOWN, WAL], options(false, false), Effect::None),
        (&[DOWN, WAL], options(true, false), Effect::Stops),
        (&[DOWN, WAL, PEERS_DOWN], options(false, false), Effect::Stops),
        (&[DOWN, WAL, PEERS_DOWN], options(false, true), Effect::Named),
    ];
    for (row, (changes, options, expected)) in cases.into_iter().enumerate() {
        let facts = facts_with(changes);
        let omissions = Omissions::of_join(&facts, facts.database.as_ref(), options);
        assert_eq!(effect(&omissions), expected, "row {row}");
    }
}
