//! The evidence that makes a recovery abandon its journal.

use chrono::DateTime;
use etcdr_recovery::restore::members::MemberState::Serving;
use etcdr_schemas::report::SalvageBase;
use etcdr_schemas::{RaftIndex, Revision, Term};
use etcdr_setup::support::skipped::SkippedData;

use super::super::host::journal::{Journal, Origin};
use super::super::host::local::WalReplayState;
use super::super::probe::overtaken::{find_overtaking, may_have_later_writes};
use super::super::request::Action;
use super::{
    DOWN, FactsChange, NO_DATA, PEERS_DOWN, RESTORED_REVISION, database, facts_with,
    set_wal_replayed, status,
};

const WRITES_IN_WAL: FactsChange = |f| set_wal_replayed(f, SalvageBase::Database, 101);
const SERVING: FactsChange = |f| f.own_member_state = Serving(status(101));
const PEER_AHEAD: FactsChange = |f| f.peers[1].state = Serving(status(101));
const BACKUPS_CAUGHT_UP: FactsChange =
    |f| f.backups.recovery_points[0].revision = Some(Revision(100));
const BACKUPS_AHEAD: FactsChange = |f| f.backups.recovery_points[0].revision = Some(Revision(101));
const UNREADABLE: FactsChange = |f| f.backups.skipped.push(SkippedData::untrusted("segment"));
const RESTORED: FactsChange = |f| f.database = Some(database("/d", RESTORED_REVISION));
const NEVER_STARTED: FactsChange =
    |f| f.database.as_mut().unwrap().raft_position = Some((Term(1), RaftIndex(1)));
const LOWER: FactsChange = |f| f.database = Some(database("/d", 11));
const LOWER_WAL: FactsChange = |f| set_wal_replayed(f, SalvageBase::Database, 11);
const SAME_DIRECTORY: FactsChange = |f| f.database.as_mut().unwrap().directory_birth = Some(1);
const NEW_DIRECTORY: FactsChange = |f| f.database.as_mut().unwrap().directory_birth = Some(2);

/// Returns a journal with these revisions for this member and for the whole cluster.
fn journal(origin: fn(String) -> Origin, own: Option<i64>, highest: Option<i64>) -> Journal {
    let (origin, began_at) = (origin("latest".into()), DateTime::UNIX_EPOCH);
    Journal {
        own_revision: own.map(Revision),
        highest_revision: highest.map(Revision),
        ..Journal::for_data_dir("/d".as_ref(), None, origin, String::new(), began_at)
    }
}

#[test]
fn journal_is_abandoned_exactly_if_something_may_have_advanced() {
    let restore = &journal(Origin::Point, Some(100), Some(95));
    let behind_backups = &journal(Origin::Point, Some(100), Some(500));
    let old_restore = &journal(Origin::Point, None, Some(100));
    let join = &journal(Origin::Cluster, Some(100), None);
    let old_join = &journal(Origin::Cluster, None, None);
    let with_birth = &Journal { directory_birth: Some(1), ..restore.clone() };
    let cases: [(_, &[FactsChange], _); 27] = [
        (with_birth, &[SAME_DIRECTORY], false),
        (with_birth, &[NEW_DIRECTORY], true),
        (with_birth, &[NEW_DIRECTORY, NEVER_STARTED], false),
        (with_birth, &[|f| f.database = Some(database("/d", 1)), NEW_DIRECTORY], false),
        (restore, &[SAME_DIRECTORY], false),
        (restore, &[LOWER], false),
        (restore, &[LOWER, LOWER_WAL], true),
        (restore, &[LOWER, |f| f.own_member_state = Serving(status(11))], true),
        (old_restore, &[LOWER, LOWER_WAL], false),
        (restore, &[], false),
        (restore, &[NO_DATA], false),
        (restore, &[BACKUPS_CAUGHT_UP], false),
        (restore, &[RESTORED, NEVER_STARTED], false),
        (restore, &[RESTORED], true),
        (restore, &[WRITES_IN_WAL], true),
        (restore, &[SERVING], true),
        (restore, &[PEER_AHEAD], true),
        (restore, &[NO_DATA, BACKUPS_AHEAD], true),
        (restore, &[UNREADABLE], true),
        (behind_backups, &[WRITES_IN_WAL], true),
        (old_restore, &[], false),
        (old_restore, &[WRITES_IN_WAL], true),
        (join, &[PEER_AHEAD, BACKUPS_AHEAD], false),
        (join, &[WRITES_IN_WAL], true),
        (old_join, &[], false),
        (old_join, &[SERVING], true),
        (old_join, &[SERVING, |f| f.is_held = true], false),
    ];
    for (row, (journal, changes, expected)) in cases.into_iter().enumerate() {
        let facts = facts_with(&[&[DOWN, PEERS_DOWN], changes].concat());
        let reason = find_overtaking(&Action::Recover, &facts, journal);
        assert_eq!(reason.is_some(), expected, "row {row}: {reason:?}");
    }
}

#[test]
fn data_after_a_late_start_is_replaced_only_if_it_ends_at_the_stop() {
    let unreadable: FactsChange = |f| {
        let skipped = SkippedData::unreadable_file("wal", "I/O error");
        f.database.as_mut().unwrap().skipped.push(skipped);
    };
    let locked: FactsChange = |f| f.database.as_mut().unwrap().wal = WalReplayState::Locked;
    let unchanged: FactsChange = |_| {};
    let journal = journal(Origin::Point, Some(100), None);

    let refusals = [unchanged, WRITES_IN_WAL, unreadable, locked].map(|change| {
        let facts = facts_with(&[DOWN, change]);
        may_have_later_writes(facts.database.as_ref().unwrap(), &journal)
    });

    assert_eq!(refusals, [false, true, true, true]);
}
