//! Tests that a point-in-time name resolves to exactly that state, or to an error that lists the
//! remaining recovery points.
//!
//! Each case builds a repository object by object, without etcd, and has a table of names and
//! expected results. Storage requests are counted too, because each one can take 50 ms.

mod audits;
mod holes;
mod later_changes;
mod merged;
mod omitted;
mod ranges;
mod requests;
mod retained;
mod world;

use chrono::{DateTime, Utc};
use etcdr_backup::Error;
use etcdr_backup::archive::{self, Finder, FoundPoint, Gaps, HistoryQuestion};
use etcdr_backup::lookup::{Query, Stored};
use etcdr_repository::{Error as RepositoryError, Identities, PublicKey, SigningKey, sign};
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_schemas::report::{Level, PeriodKind};
use etcdr_schemas::{NoProgress, Revision, SnapshotId};
use etcdr_setup::Error as SetupError;
use world::Step::{
    Archive, BeginTimeline, Delete, FlipBit, Import, Overwrite, RecordLocalState, Save,
};
use world::{Predecessor, Step, TestCluster, TestRepository, after, at_second, live};

const OLD_ROWS: &[(i64, &str)] = &[(1, "common"), (31, "old")];
const NEW_ROWS: &[(i64, &str)] = &[(1, "common"), (31, "new")];

/// The original cluster.
const OLD: TestCluster = TestCluster { id: 7, values: OLD_ROWS, raft_offset: 10 };
/// The cluster after etcd's own restore rolled it back to revision 30, which started a new Raft
/// log.
const RESTORED: TestCluster = TestCluster { id: 7, values: NEW_ROWS, raft_offset: -25 };
/// The cluster after it was started from an older copy of its disk.
const OLDER_DISK: TestCluster = TestCluster { id: 7, values: NEW_ROWS, raft_offset: 10 };
/// A cluster with a different ID that started from the state at revision 30.
const OTHER: TestCluster = TestCluster { id: 8, values: NEW_ROWS, raft_offset: -25 };
/// A cluster with a different ID that was restored with a revision bump.
const BUMPED: TestCluster = TestCluster { id: 8, values: NEW_ROWS, raft_offset: -900_000_000 };

/// A point-in-time name and its expected result, in the format of [`summarize`].
type Lookup = (&'static str, &'static str);

struct Case {
    name: &'static str,
    steps: Vec<Step>,
    lookups: Vec<Lookup>,
    /// The maximum number of storage requests for all lookups together.
    max_requests: usize,
}

/// Summarizes the result of a lookup in one line.
fn summarize(result: Result<Option<FoundPoint>, Error>) -> String {
    let to_seconds = |time: DateTime<Utc>| (time - at_second(0)).num_seconds();
    let format_revision =
        |before: Option<Revision>| before.map_or_else(String::new, |before| before.to_string());

    match result {
        Ok(None) => "a snapshot".to_owned(),
        Ok(Some(point)) => {
            let (cluster, number) = (point.timeline.cluster_id, point.timeline.number);
            let (base, count) = (point.base.revision(), point.segments());
            let mut text = format!("{} of {cluster}-{number}: {base} + {count}", point.revision);
            text.extend(point.at.map(|time| format!(", at {}", to_seconds(time))));
            text.extend(point.next.map(|next| {
                let late = if next.late { " late" } else { "" };
                format!(", next{late} {}", to_seconds(next.at))
            }));
            text.extend(point.set_back.map(|lost| format!(", lost {}", lost.revision)));
            text
        }
        Err(Error::NotCovered { before, after, .. }) => {
            format!("none: {}..{}", format_revision(before), format_revision(after))
        }
        Err(Error::Gone { before, gone, .. }) => {
            format!("gone: {} to {}, left {}", gone.first, gone.last, format_revision(before))
        }
        Err(Error::OtherCluster { cluster_id, .. }) => format!("of cluster {cluster_id}"),
        Err(Error::SetBack { at, .. }) => format!("set back after {}", to_seconds(at)),
        Err(Error::Setup(SetupError::Repository(RepositoryError::TwoClusters { .. }))) => {
            "two clusters".to_owned()
        }
        Err(error) => error.to_string(),
    }
}

/// Runs the lookups of one case, and returns a message for each failure.
async fn check_case(case: &Case) -> Vec<String> {
    let fixture = TestRepository::build(&case.steps).await;
    let mut failures = Vec::new();
    let mut requests = 0;
    for (name, expected) in &case.lookups {
        let actual = summarize(fixture.find(name).await);
        requests += fixture.store.take_requests().len();
        if actual != *expected {
            failures.push(format!("{}: (\"{name}\", \"{actual}\"), not {expected}", case.name));
        }
    }

    if requests > case.max_requests {
        failures.push(format!("{}: {requests} requests, and not {}", case.name, case.max_requests));
    }
    failures
}

/// Returns the steps for one snapshot followed by three segments.
fn one_timeline() -> Vec<Step> {
    vec![
        Save(OLD, 0, 20, 0),
        BeginTimeline(OLD, 0, None),
        Archive(live(OLD, 0, 21..=25, 10)),
        Archive(live(OLD, 0, 26..=30, 15)),
        Archive(live(OLD, 0, 31..=40, 30)),
    ]
}

fn cases() -> Vec<Case> {
    let one_timeline_and = |more: &[Step]| [one_timeline(), more.to_vec()].concat();
    let case = |name, steps, lookups: &[Lookup], max_requests| {
        let lookups = lookups.to_vec();
        Case { name, steps, lookups, max_requests }
    };

    vec![
        case(
            "nothing is archived",
            vec![Save(OLD, 0, 20, 0)],
            &[("now", "a snapshot"), ("r20", "a snapshot")],
            6,
        ),
        case(
            "a whole history",
            one_timeline(),
            &[
                ("now", "40 of 7-0: 20 + 3, at 39"),
                ("now@7", "40 of 7-0: 20 + 3, at 39"),
                ("now@8", "a snapshot"),
                ("r20", "20 of 7-0: 20 + 0"),
                ("r28", "28 of 7-0: 20 + 2, at 17"),
                ("r40", "40 of 7-0: 20 + 3, at 39"),
                ("r41", "none: 40.."),
                ("r19", "19 of 7-0: 20 + 0"),
                ("t5", "20 of 7-0: 20 + 0, next 10"),
                ("t12", "23 of 7-0: 20 + 1, at 12, next 13"),
                ("t17", "28 of 7-0: 20 + 2, at 17, next 18"),
                ("t39", "40 of 7-0: 20 + 3, at 39"),
                ("t40", "40 of 7-0: 20 + 3, at 39"),
                ("t41", "40 of 7-0: 20 + 3, at 39"),
                ("t60", "none: 40.."),
            ],
            177,
        ),
        case(
            "packs, and short segments that are left beside them",
            one_timeline_and(&[
                Archive(live(OLD, 0, 21..=30, 10).packed()),
                Save(OLD, 42, 40, 0),
                Archive(live(OLD, 0, 41..=45, 50)),
            ]),
            &[
                ("now", "45 of 7-0: 40 + 1, at 54"),
                ("r28", "28 of 7-0: 20 + 1, at 17"),
                ("r40", "40 of 7-0: 40 + 0"),
                ("r43", "43 of 7-0: 40 + 1, at 52"),
                ("t12", "23 of 7-0: 20 + 1, at 12, next 13"),
                ("t27", "30 of 7-0: 20 + 1, at 19, next 30"),
                ("t45", "40 of 7-0: 40 + 0, at 39, next 50"),
            ],
            141,
        ),
        case(
            "the segment that starts last does not end last",
            one_timeline_and(&[
                Archive(live(OLD, 0, 33..=34, 32)),
                Archive(live(OLD, 0, 35..=36, 34)),
            ]),
            &[
                ("now", "40 of 7-0: 20 + 3, at 39"),
                ("r40", "40 of 7-0: 20 + 3, at 39"),
                ("t37", "38 of 7-0: 20 + 3, at 37, next 38"),
            ],
            60,
        ),
        case(
            "many segments start within the one that ends last",
            one_timeline()
                .into_iter()
                .chain([Archive(live(OLD, 0, 41..=90, 40))])
                .chain((42..80).map(|first| Archive(live(OLD, 0, first..=first, first - 1))))
                .collect(),
            &[("now", "90 of 7-0: 20 + 4, at 89"), ("t84", "85 of 7-0: 20 + 4, at 84, next 85")],
            120,
        ),
        case(
            "a segment continues another history",
            vec![
                Save(OLD, 0, 20, 0),
                BeginTimeline(OLD, 0, None),
                Archive(live(OLD, 0, 21..=35, 10).anchored_at(20)),
                Archive(live(OLDER_DISK, 0, 36..=45, 30).anchored_at(20)),
                Save(OLD, 28, 35, 35),
            ],
            &[("now", "none: 35.."), ("r35", "35 of 7-0: 35 + 0"), ("r40", "none: 35..")],
            60,
        ),
        case(
            "a join that matches is preferred to a longer one",
            vec![
                Save(OLD, 0, 20, 0),
                BeginTimeline(OLD, 0, None),
                Archive(live(OLD, 0, 21..=35, 10).anchored_at(20)),
                Archive(live(OLDER_DISK, 0, 33..=45, 22).anchored_at(20)),
                Archive(live(OLD, 0, 36..=40, 25).anchored_at(20)),
                Archive(live(OLD, 0, 41..=45, 30).anchored_at(20)),
            ],
            &[("r45", "45 of 7-0: 20 + 3, at 34")],
            20,
        ),
        case(
            "positions with different anchors join by revision",
            vec![
                Save(OLD, 0, 20, 0),
                BeginTimeline(OLD, 0, None),
                Archive(live(OLD, 0, 21..=35, 10).anchored_at(20)),
                Archive(live(OLD, 0, 36..=40, 25).anchored_at(30)),
                Archive(live(OLD, 0, 41..=45, 30)),
            ],
            &[("now", "45 of 7-0: 20 + 3, at 34")],
            20,
        ),
        case(
            "a gap, and a later snapshot",
            vec![
                Save(OLD, 0, 20, 0),
                BeginTimeline(OLD, 0, None),
                Archive(live(OLD, 0, 21..=25, 10)),
                Archive(live(OLD, 0, 31..=40, 30)),
                Save(OLD, 50, 40, 27),
                Archive(live(OLD, 0, 41..=45, 60)),
            ],
            &[
                ("now", "45 of 7-0: 40 + 1, at 64"),
                ("r25", "25 of 7-0: 20 + 1, at 14"),
                ("r26", "none: 25..27"),
                ("r28", "28 of 7-0: 40 + 0"),
                ("r33", "33 of 7-0: 40 + 0"),
                ("r43", "43 of 7-0: 40 + 1, at 62"),
                ("t20", "none: 25..31"),
                ("t32", "none: 25.."),
            ],
            130,
        ),
        case(
            "the stream has ended, and snapshots go on",
            one_timeline_and(&[Save(OLD, 100, 50, 0), Save(OLD, 200, 60, 55)]),
            &[
                ("now", "60 of 7-0: 60 + 0"),
                ("r45", "45 of 7-0: 50 + 0"),
                ("r52", "none: 40..55"),
                ("r57", "57 of 7-0: 60 + 0"),
                ("r60", "60 of 7-0: 60 + 0"),
                ("t100", "none: 40.."),
                ("t150", "none: 40.."),
            ],
            132,
        ),
        case(
            "an idle cluster: later snapshots of the same revision",
            one_timeline_and(&[Save(OLD, 100, 40, 0), Save(OLD, 200, 40, 0)]),
            &[
                ("now", "40 of 7-0: 40 + 0, at 39"),
                ("t150", "40 of 7-0: 40 + 0, at 39"),
                ("t250", "none: 40.."),
            ],
            50,
        ),
        case(
            "set back by etcd's restore, and archived",
            one_timeline_and(&[
                Save(RESTORED, 60, 33, 0),
                BeginTimeline(RESTORED, 1, after(7, 0, true)),
                Archive(live(RESTORED, 1, 34..=37, 70)),
            ]),
            &[
                ("now", "37 of 7-1: 33 + 1, at 73, lost 40"),
                ("r25", "25 of 7-0: 20 + 1, at 14"),
                ("r32", "set back after 31"),
                ("r33", "33 of 7-1: 33 + 0"),
                ("r36", "36 of 7-1: 33 + 1, at 72"),
                ("r39", "set back after 38"),
                ("t35", "36 of 7-0: 20 + 3, at 35, next 36"),
                ("t65", "33 of 7-1: 33 + 0, next 70"),
                ("t71", "35 of 7-1: 33 + 1, at 71, next 72"),
            ],
            157,
        ),
        case(
            "set back by etcd's restore, and only saved",
            one_timeline_and(&[Save(RESTORED, 60, 35, 0)]),
            &[
                ("now", "a snapshot"),
                ("r25", "25 of 7-0: 20 + 1, at 14"),
                ("r35", "35 of 7-0: 20 + 3, at 34"),
                ("r38", "38 of 7-0: 20 + 3, at 37"),
                ("t35", "36 of 7-0: 20 + 3, at 35, next 36"),
                ("t65", "none: 40.."),
            ],
            82,
        ),
        case(
            "set back by an older disk, and archived",
            one_timeline_and(&[
                Save(OLDER_DISK, 60, 45, 0),
                BeginTimeline(OLDER_DISK, 1, after(7, 0, true)),
                Archive(live(OLDER_DISK, 1, 46..=49, 70)),
            ]),
            &[
                ("now", "49 of 7-1: 45 + 1, at 73"),
                ("r25", "25 of 7-0: 20 + 1, at 14"),
                ("r35", "set back after 34"),
                ("r45", "45 of 7-1: 45 + 0"),
                ("r47", "47 of 7-1: 45 + 1, at 71"),
                ("t35", "36 of 7-0: 20 + 3, at 35, next 36"),
                ("t65", "45 of 7-1: 45 + 0, next 70"),
            ],
            121,
        ),
        case(
            "set back by an older disk, and only saved",
            one_timeline_and(&[Save(OLDER_DISK, 60, 45, 0)]),
            &[
                ("now", "a snapshot"),
                ("r35", "35 of 7-0: 20 + 3, at 34"),
                ("r40", "40 of 7-0: 20 + 3, at 39"),
                ("r45", "45 of 7-0: 45 + 0"),
                ("t35", "36 of 7-0: 20 + 3, at 35, next 36"),
            ],
            80,
        ),
        case(
            "restored as another cluster",
            one_timeline_and(&[
                Save(OTHER, 60, 30, 0),
                BeginTimeline(OTHER, 0, after(7, 0, true)),
                Archive(live(OTHER, 0, 31..=35, 70)),
            ]),
            &[
                ("now", "35 of 8-0: 30 + 1, at 74, lost 40"),
                ("now@7", "40 of 7-0: 20 + 3, at 39"),
                ("r25", "25 of 7-0: 20 + 1, at 14"),
                ("r33", "33 of 8-0: 30 + 1, at 72"),
                ("r38", "of cluster 7"),
                ("r38@7", "38 of 7-0: 20 + 3, at 37"),
                ("t35", "36 of 7-0: 20 + 3, at 35, next 36"),
                ("t72", "33 of 8-0: 30 + 1, at 72, next 73"),
            ],
            144,
        ),
        case(
            "restored with a raised revision",
            one_timeline_and(&[
                Save(BUMPED, 60, 1_000_000_040, 0),
                BeginTimeline(BUMPED, 0, after(7, 0, true)),
                Archive(live(BUMPED, 0, 1_000_000_041..=1_000_000_045, 70)),
            ]),
            &[
                ("now", "1000000045 of 8-0: 1000000040 + 1, at 74"),
                ("r35", "35 of 7-0: 20 + 3, at 34"),
                ("r1000000042", "1000000042 of 8-0: 1000000040 + 1, at 71"),
                ("t35", "36 of 7-0: 20 + 3, at 35, next 36"),
            ],
            69,
        ),
        case(
            "two live clusters under one name",
            one_timeline_and(&[
                Save(OTHER, 45, 30, 0),
                BeginTimeline(OTHER, 0, after(7, 0, true)),
                Archive(live(OTHER, 0, 31..=35, 70)),
                Archive(live(OLD, 0, 41..=60, 150)),
                Save(OLD, 180, 60, 0),
            ]),
            &[
                ("now", "two clusters"),
                ("now@7", "60 of 7-0: 60 + 0, at 169"),
                ("now@8", "35 of 8-0: 30 + 1, at 74"),
                ("r33", "33 of 8-0: 30 + 1, at 72"),
                ("r55", "of cluster 7"),
                ("t72", "33 of 8-0: 30 + 1, at 72, next 73"),
                ("t155", "of cluster 7"),
            ],
            136,
        ),
        case(
            "a cluster of which nothing is archived",
            one_timeline_and(&[Save(OTHER, 60, 35, 0)]),
            &[
                ("now", "a snapshot"),
                ("now@7", "40 of 7-0: 20 + 3, at 39"),
                ("r35", "35 of 7-0: 20 + 3, at 34"),
            ],
            47,
        ),
        case(
            "a history beside a member that the others outvoted",
            one_timeline_and(&[
                Save(OLDER_DISK, 60, 45, 0),
                BeginTimeline(
                    OLDER_DISK,
                    1,
                    Some(Predecessor {
                        cluster: 7,
                        number: 0,
                        apart: false,
                        agreed_until: Some(28),
                    }),
                ),
                Archive(live(OLDER_DISK, 1, 46..=49, 70)),
            ]),
            &[
                ("now", "49 of 7-1: 45 + 1, at 73"),
                ("r27", "27 of 7-0: 20 + 2, at 16"),
                ("r29", "29 of 7-0: 45 + 0"),
                ("r35", "35 of 7-0: 45 + 0"),
                ("t35", "none: 28..45"),
            ],
            92,
        ),
        case(
            "a standby wrote on after the next history had begun",
            one_timeline_and(&[Save(OLD, 32, 32, 32), BeginTimeline(OLD, 1, after(7, 0, false))]),
            &[
                ("now", "40 of 7-0: 20 + 3, at 39"),
                ("r28", "28 of 7-0: 20 + 2, at 17"),
                ("r35", "35 of 7-0: 20 + 3, at 34"),
                ("t35", "36 of 7-0: 20 + 3, at 35, next 36"),
                ("r41", "none: 32.."),
            ],
            150,
        ),
        case(
            "changes from before the next history do not extend it",
            one_timeline_and(&[Save(OLD, 60, 32, 32), BeginTimeline(OLD, 1, after(7, 0, false))]),
            &[("now", "32 of 7-1: 32 + 0"), ("r35", "set back after 34")],
            60,
        ),
        case(
            "changes with other rows do not extend the next history",
            one_timeline_and(&[
                Save(OLDER_DISK, 32, 32, 32),
                BeginTimeline(OLDER_DISK, 1, after(7, 0, false)),
            ]),
            &[("now", "32 of 7-1: 32 + 0"), ("r35", "set back after 34")],
            60,
        ),
        case(
            "the next history begins at the last revision",
            one_timeline_and(&[Save(OLD, 100, 40, 40), BeginTimeline(OLD, 1, after(7, 0, false))]),
            &[("t70", "40 of 7-0: 20 + 3, at 39")],
            30,
        ),
        case(
            "what is damaged",
            one_timeline_and(&[
                Save(OLD, 42, 40, 0),
                Overwrite("/manifests/", 40),
                Archive(live(OLD, 0, 21..=30, 10).packed()),
                FlipBit("/packs/", 21),
            ]),
            &[
                ("now", "40 of 7-0: 20 + 2, at 39"),
                ("r28", "28 of 7-0: 20 + 1"),
                ("t22", "30 of 7-0: 20 + 1, at 19, next 30"),
            ],
            45,
        ),
        case(
            "the newest changes are damaged",
            one_timeline_and(&[Overwrite("/live/", 31)]),
            &[
                ("now", "none: 30.."),
                ("r28", "28 of 7-0: 20 + 2, at 17"),
                ("r35", "none: 30.."),
                ("t22", "none: 30.."),
                ("t35", "none: 30.."),
            ],
            57,
        ),
        case(
            "changes in the middle are damaged",
            one_timeline_and(&[Overwrite("/live/", 26)]),
            &[
                ("now", "none: 25.."),
                ("r25", "25 of 7-0: 20 + 1, at 14"),
                ("r28", "none: 25.."),
                ("r35", "none: 25.."),
                ("t22", "none: 25..31"),
                ("t35", "none: 25.."),
            ],
            71,
        ),
        case(
            "the record of a history is gone",
            one_timeline_and(&[Delete("/histories/", 0)]),
            &[
                ("now", "40 of 7-0: 20 + 3, at 39"),
                ("r28", "28 of 7-0: 20 + 2, at 17"),
                ("t22", "30 of 7-0: 20 + 2, at 19, next 30"),
            ],
            39,
        ),
        case(
            "the record of a history is damaged",
            one_timeline_and(&[Overwrite("/histories/", 0)]),
            &[
                ("now", "40 of 7-0: 20 + 3, at 39"),
                ("r28", "28 of 7-0: 20 + 2, at 17"),
                ("t22", "30 of 7-0: 20 + 2, at 19, next 30"),
            ],
            39,
        ),
        case(
            "the first snapshot is gone",
            one_timeline_and(&[Save(OLD, 42, 40, 0), Delete("/manifests/", 20)]),
            &[
                ("now", "40 of 7-0: 40 + 0, at 39"),
                ("r28", "28 of 7-0: 40 + 0"),
                ("r40", "40 of 7-0: 40 + 0"),
                ("t22", "none: ..40"),
            ],
            67,
        ),
        case(
            "a clock was ahead",
            vec![
                Save(OLD, 0, 20, 0),
                BeginTimeline(OLD, 0, None),
                Archive(live(OLD, 0, 21..=25, 10).ahead(500)),
                Archive(live(OLD, 0, 26..=30, 20).ahead(500)),
                Archive(live(OLD, 0, 31..=40, 30)),
                Archive(live(OLD, 0, 41..=45, 50)),
            ],
            &[
                ("now", "45 of 7-0: 20 + 4, at 54"),
                ("t5", "20 of 7-0: 20 + 0, next 510"),
                ("t25", "20 of 7-0: 20 + 0, next 510"),
                ("t33", "34 of 7-0: 20 + 3, at 33, next 34"),
                ("t45", "40 of 7-0: 20 + 3, at 39, next 50"),
            ],
            70,
        ),
        case(
            "changes that came late",
            vec![
                Save(OLD, 0, 20, 0),
                BeginTimeline(OLD, 0, None),
                Archive(live(OLD, 0, 21..=25, 10)),
                Archive(live(OLD, 0, 26..=30, 20).late()),
                Archive(live(OLD, 0, 31..=40, 30)),
            ],
            &[
                ("t12", "23 of 7-0: 20 + 1, at 12, next 13"),
                ("t16", "25 of 7-0: 20 + 1, at 14, next late 20"),
                ("t22", "28 of 7-0: 20 + 2, at 22, next late 23"),
                ("t33", "34 of 7-0: 20 + 3, at 33, next 34"),
            ],
            52,
        ),
        case(
            "imported snapshots lead to nothing",
            one_timeline_and(&[Import(OLD, 50, 40), Import(OLD, 55, 28)]),
            &[
                ("now", "40 of 7-0: 20 + 3, at 39"),
                ("r28", "28 of 7-0: 20 + 2, at 17"),
                ("r40", "40 of 7-0: 20 + 3, at 39"),
            ],
            51,
        ),
        case(
            "all changes are deleted",
            one_timeline_and(&[RecordLocalState, Delete("/deltas/", 0)]),
            &[
                ("now", "gone: 21 to 40, left "),
                ("r20", "a snapshot"),
                ("r28", "gone: 21 to 40, left "),
                ("r45", "gone: 21 to 40, left "),
                ("t22", "gone: 21 to 40, left "),
                ("t90", "gone: 21 to 40, left "),
            ],
            48,
        ),
        case(
            "all changes are deleted but where they began",
            one_timeline_and(&[RecordLocalState, Delete("/live/", 0)]),
            &[
                ("now", "gone: 21 to 40, left 20"),
                ("r20", "20 of 7-0: 20 + 0"),
                ("r28", "gone: 21 to 40, left 20"),
                ("r45", "none: 20.."),
                ("t22", "gone: 21 to 40, left 20"),
                ("t90", "none: 20.."),
            ],
            57,
        ),
        case(
            "the newest changes are deleted",
            one_timeline_and(&[RecordLocalState, Delete("/live/", 31)]),
            &[
                ("now", "gone: 31 to 40, left 30"),
                ("r28", "28 of 7-0: 20 + 2, at 17"),
                ("r33", "gone: 31 to 40, left 30"),
                ("t22", "gone: 31 to 40, left 30"),
                ("t33", "gone: 31 to 40, left 30"),
            ],
            58,
        ),
        case(
            "changes are deleted, and a later snapshot is there",
            one_timeline_and(&[RecordLocalState, Delete("/live/", 31), Save(OLD, 100, 60, 50)]),
            &[
                ("now", "60 of 7-0: 60 + 0"),
                ("r28", "28 of 7-0: 20 + 2, at 17"),
                ("r33", "gone: 31 to 40, left 30"),
                ("r55", "55 of 7-0: 60 + 0"),
                ("t33", "gone: 31 to 40, left 30"),
            ],
            82,
        ),
    ]
}

#[tokio::test]
async fn each_name_resolves_to_the_expected_point_or_error() {
    let mut failures = Vec::new();
    for case in cases() {
        failures.extend(check_case(&case).await);
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test]
async fn lookup_succeeds_while_an_agent_merges_segments() {
    for (name, expected) in [
        ("now", "40 of 7-0: 20 + 2, at 39"),
        ("r28", "28 of 7-0: 20 + 1, at 17"),
        ("t12", "23 of 7-0: 20 + 1, at 12, next 13"),
    ] {
        let fixture = TestRepository::build(&one_timeline()).await;
        fixture.merge_on_next_read(live(OLD, 0, 21..=30, 10).packed()).await;
        assert_eq!(summarize(fixture.find(name).await), expected, "{name}");
    }
}

/// Resolves a name as a command does. Returns the base snapshot and revision, and the notice codes.
async fn resolve(fixture: &TestRepository, name: &str) -> ((SnapshotId, Revision), Vec<String>) {
    let identities = Identities::none();
    let finder = Finder::new(&fixture.repository, &fixture.cluster, &identities, world::now());
    let mut notices = Vec::new();
    let found = Query::new(&name.parse().unwrap(), false).find(&finder, &mut notices).await;
    let position = match found.unwrap() {
        Stored::Snapshot(snapshot) => (snapshot.id, snapshot.id.revision()),
        Stored::PointInTime(point) => (point.base, point.revision),
    };
    (position, notices.into_iter().map(|notice| notice.code.to_string()).collect())
}

#[tokio::test]
async fn snapshot_in_the_future_is_chosen_or_named_if_it_is_newer() {
    let in_future = 3600 + 600;
    for (later, name, revision, is_named) in [
        (Save(OLD, in_future, 50, 0), "latest", 20, true),
        (Save(OLD, in_future, 50, 0), "now", 50, false),
        (Save(OLD, in_future, 30, 0), "now", 40, false),
        (Save(OLD, in_future, 20, 0), "latest", 20, false),
        (Save(OLD, 100, 50, 0), "latest", 50, false),
        (Save(OLD, 100, 50, 0), "latest~1", 20, false),
        (Import(OLD, in_future, 50), "latest", 20, false),
    ] {
        let fixture = TestRepository::build(&[one_timeline(), vec![later]].concat()).await;
        let ((_, found), codes) = resolve(&fixture, name).await;
        let has_warning = codes.iter().any(|code| code == "source.unevaluated");
        assert_eq!((found.0, has_warning), (revision, is_named), "{name}");
    }
}

#[tokio::test]
async fn pinned_name_resolves_to_the_point_that_it_came_from() {
    for case in cases() {
        let fixture = TestRepository::build(&case.steps).await;
        for (name, _) in &case.lookups {
            let Ok(Some(point)) = fixture.find(name).await else { continue };
            let (position, _) = resolve(&fixture, &point.pinned_name()).await;
            assert_eq!(position, (point.base, point.revision), "{}: {name}", case.name);
        }
    }
}

#[tokio::test]
async fn unsigned_record_that_no_segment_confirms_is_used_with_a_note() {
    let pair = sign::generate().unwrap();
    let signer = SigningKey::parse(&pair.secret_file, "a test").unwrap();
    let mut fixture = TestRepository::build_signed(&one_timeline(), Some(signer)).await;
    assert_eq!(resolve(&fixture, "now").await.1, Vec::<String>::new());

    let public_key = PublicKey::parse(&pair.public_file, "a test").unwrap();
    fixture.repository = fixture.repository.with_public_key(public_key);
    let ((_, revision), codes) = resolve(&fixture, "now").await;
    assert_eq!((revision.0, codes), (40, vec!["archive.record_unverified".to_owned()]));

    let identities = Identities::none();
    let finder = Finder::new(&fixture.repository, &fixture.cluster, &identities, world::now());
    let progress = std::sync::Arc::new(NoProgress) as _;
    let report = archive::reading::check::check(&finder, Level::Manifest, &progress).await.unwrap();
    assert!(report.ok);
    assert!(report.findings.iter().map(|finding| &finding.code).eq(["stream.record_unverified"]));
}

/// Returns the gaps as three views report them: missing revisions in `stream status`, missing
/// changes in `stream history`, and the start and end second of each gap on the agent's status
/// page.
async fn reported_gaps(fixture: &TestRepository) -> [Vec<(i64, i64)>; 3] {
    let TestRepository { repository, cluster, .. } = fixture;
    let numbers =
        |gaps: Vec<(Revision, Revision)>| gaps.iter().map(|gap| (gap.0.0, gap.1.0)).collect();

    let revisions = Gaps::of_revisions(&archive::survey(repository, cluster).await.unwrap());

    let identities = Identities::none();
    let finder = Finder::new(repository, cluster, &identities, world::now());
    let selector = Selector { keys: vec![b"k".to_vec()], prefix: true, ..Selector::default() };
    let question = HistoryQuestion { selector, since: at_second(0), to: None, hides_noise: false };
    let history =
        archive::key_history(&finder, question, archive::LabeledKeys::default()).await.unwrap();
    assert!(
        history.changes.is_sorted_by(|change, next| change.revision < next.revision),
        "duplicates"
    );

    let snapshots = repository.list(cluster).await.unwrap().ids;
    let periods = archive::archived_times(repository, cluster, &snapshots).await.unwrap().periods;
    let to_seconds = |time: DateTime<Utc>| (time - at_second(0)).num_seconds();
    let times = periods.iter().filter(|period| period.kind == PeriodKind::Gap);
    let times = times.map(|gap| (to_seconds(gap.from), to_seconds(gap.to))).collect();

    [numbers(revisions.missing), numbers(history.missing), times]
}

#[tokio::test]
async fn only_missing_revisions_are_gaps() {
    // The first timeline ends with revision 40, and is complete up to second 41.
    let next_timeline = |number: u16, second, revision| {
        vec![
            Save(OLD, second, revision, 0),
            BeginTimeline(OLD, number, after(7, number - 1, false)),
        ]
    };
    let with_segment = |steps: Vec<Step>, segment| [steps, vec![Archive(segment)]].concat();
    let no_gaps = || [vec![], vec![], vec![]];
    let cases = [
        ("one history", vec![], no_gaps()),
        (
            "overlapping",
            with_segment(next_timeline(1, 35, 35), live(OLD, 1, 36..=45, 35)),
            no_gaps(),
        ),
        (
            "the same revision, later",
            with_segment(next_timeline(1, 100, 40), live(OLD, 1, 41..=45, 200)),
            no_gaps(),
        ),
        (
            "one within another",
            [next_timeline(1, 32, 32), next_timeline(2, 38, 38)].concat(),
            no_gaps(),
        ),
        ("adjacent", next_timeline(1, 100, 41), [vec![], vec![(41, 41)], vec![(41, 100)]]),
        (
            "a gap",
            with_segment(next_timeline(1, 100, 50), live(OLD, 1, 51..=55, 200)),
            [vec![(41, 49)], vec![(41, 50)], vec![(41, 100)]],
        ),
    ];
    for (name, steps, expected) in cases {
        let fixture = TestRepository::build(&[one_timeline(), steps].concat()).await;
        assert_eq!(reported_gaps(&fixture).await, expected, "{name}");
    }
}

#[tokio::test]
async fn revisions_are_not_compared_across_a_restore() {
    let restore =
        vec![Save(BUMPED, 60, 1_000_000_040, 0), BeginTimeline(BUMPED, 0, after(7, 0, true))];
    let fixture = TestRepository::build(&[one_timeline(), restore].concat()).await;

    let timelines = archive::survey(&fixture.repository, &fixture.cluster).await.unwrap();

    let restored = vec![Revision(1_000_000_040)];
    assert_eq!(Gaps::of_revisions(&timelines), Gaps { missing: Vec::new(), restored });
}

#[tokio::test]
async fn expired_timeline_is_neither_listed_nor_offered() {
    let next = |cluster: TestCluster, number, (second, revision), previous| {
        let changes = live(cluster, number, revision + 1..=revision + 5, second + 10);
        let save = Save(cluster, second, revision, revision);
        vec![save, BeginTimeline(cluster, number, previous), Archive(changes)]
    };
    let second = next(OLD, 1, (100, 50), after(7, 0, false));
    let third = next(OLD, 2, (200, 70), after(7, 1, false));
    let restored = next(BUMPED, 0, (100, 1_000_000_040), after(7, 0, true));
    let changes = [21, 26, 31].map(|first| Delete("live/", first)).to_vec();
    let first = [changes.clone(), vec![Delete("manifests/", 20)]].concat();
    let middle = vec![Delete("live/", 51), Delete("manifests/", 50)];

    // The later steps, the end of each listed range, the number of interruptions, and the answers.
    type Case = (Vec<Vec<Step>>, &'static [i64], usize, &'static [Lookup]);
    let cases: [Case; 4] = [
        (
            vec![second.clone(), first.clone()],
            &[55],
            0,
            &[("t20", "none: ..50"), ("r25", "none: ..50"), ("r5", "none: ..50")],
        ),
        (vec![second.clone(), changes], &[20, 55], 1, &[("t20", "none: 20..50")]),
        (
            vec![second, third, middle],
            &[40, 75],
            1,
            &[("t60", "none: 40..70"), ("t150", "none: ..70")],
        ),
        (vec![restored, first], &[1_000_000_045], 0, &[("t20", "none: ..1000000040")]),
    ];
    for (steps, ends, interruptions, lookups) in cases {
        let fixture = TestRepository::build(&[one_timeline(), steps.concat()].concat()).await;
        for (name, expected) in lookups {
            assert_eq!(summarize(fixture.find(name).await), *expected, "{ends:?}: {name}");
        }

        let timelines = archive::survey(&fixture.repository, &fixture.cluster).await.unwrap();
        let parts = timelines.iter().flat_map(archive::SurveyedTimeline::parts);
        assert_eq!(parts.map(|part| part.last.0).collect::<Vec<_>>(), ends);
        let Gaps { missing, restored } = Gaps::of_revisions(&timelines);
        assert_eq!(missing.len() + restored.len(), interruptions, "{ends:?}");
    }
}
