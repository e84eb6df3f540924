//! Goal: whoever names a moment gets it, or hears what is left; never another state of the cluster.
//! Method: repositories that are crafted object by object, without etcd, each with a table of names
//! and what they mean. The requests to the store are counted, too: a store may take 50 ms for each.

#![allow(missing_docs, clippy::unwrap_used, reason = "a test, its helpers too")]

#[path = "../../repository/tests/repository/support/mod.rs"]
mod support;
#[path = "moments/world.rs"]
mod world;

use chrono::{DateTime, Utc};
use etcdr_operations::archive::{self, Error, Finder, FoundMoment, Gaps, HistoryQuestion};
use etcdr_repository::{Error as RepositoryError, Identities};
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_schemas::Revision;
use etcdr_schemas::report::PeriodKind;

use world::Step::{Archived, Begun, Deleted, Flipped, Imported, Looked, Saved, Spoiled};
use world::{After, Line, Step, World, after, at, live};

const OLD_ROWS: &[(i64, &str)] = &[(1, "common"), (31, "old")];
const NEW_ROWS: &[(i64, &str)] = &[(1, "common"), (31, "new")];

/// The cluster.
const OLD: Line = Line { cluster: 7, states: OLD_ROWS, index: 10 };
/// The same after it was set back to revision 30 by etcd's own restore: raft's log is a new one.
const RESTORED: Line = Line { cluster: 7, states: NEW_ROWS, index: -25 };
/// The same after an older copy of its disk was started.
const OLDER_DISK: Line = Line { cluster: 7, states: NEW_ROWS, index: 10 };
/// Another one that began with the state of revision 30.
const OTHER: Line = Line { cluster: 8, states: NEW_ROWS, index: -25 };
/// The same with a raised revision.
const RAISED: Line = Line { cluster: 8, states: NEW_ROWS, index: -900_000_000 };

/// A name, and what it means.
type Row = (&'static str, &'static str);

struct Case {
    name: &'static str,
    steps: Vec<Step>,
    rows: Vec<Row>,
    /// Requests to the store for all rows.
    requests: usize,
}

/// What a person hears of it, in short.
fn told(found: Result<Option<FoundMoment>, Error>) -> String {
    let second = |time: DateTime<Utc>| (time - at(0)).num_seconds();
    let left =
        |before: Option<Revision>| before.map_or_else(String::new, |before| before.to_string());
    match found {
        Ok(None) => "a snapshot".to_owned(),
        Ok(Some(found)) => {
            let (cluster, number) = (found.history.cluster_id, found.history.number);
            let (base, count) = (found.base.revision(), found.segments());
            let mut text = format!("{} of {cluster}-{number}: {base} + {count}", found.revision);
            text.extend(found.at.map(|at| format!(", at {}", second(at))));
            text.extend(found.next.map(|next| {
                let late = if next.late { " late" } else { "" };
                format!(", next{late} {}", second(next.at))
            }));
            text.extend(found.set_back.map(|lost| format!(", lost {}", lost.revision)));
            text
        }
        Err(Error::NotCovered { before, after, .. }) => {
            format!("none: {}..{}", left(before), left(after))
        }
        Err(Error::Gone { before, gone, .. }) => {
            format!("gone: {} to {}, left {}", gone.first, gone.last, left(before))
        }
        Err(Error::OtherCluster { cluster_id, .. }) => format!("of cluster {cluster_id}"),
        Err(Error::SetBack { at, .. }) => format!("set back after {}", second(at)),
        Err(Error::Repository(RepositoryError::TwoClusters { .. })) => "two clusters".to_owned(),
        Err(error) => error.to_string(),
    }
}

async fn check(case: &Case) -> Vec<String> {
    let (world, mut wrong, mut requests) = (World::after(&case.steps).await, Vec::new(), 0);
    for (name, expected) in &case.rows {
        let found = told(world.find(name).await);
        requests += world.store.take().len();
        if found != *expected {
            wrong.push(format!("{}: (\"{name}\", \"{found}\"), not {expected}", case.name));
        }
    }
    if requests > case.requests {
        wrong.push(format!("{}: {requests} requests, and not {}", case.name, case.requests));
    }
    wrong
}

/// A snapshot, and the changes after it.
fn one_history() -> Vec<Step> {
    vec![
        Saved(OLD, 0, 20, 0),
        Begun(OLD, 0, None),
        Archived(live(OLD, 0, 21..=25, 10)),
        Archived(live(OLD, 0, 26..=30, 15)),
        Archived(live(OLD, 0, 31..=40, 30)),
    ]
}

fn cases() -> Vec<Case> {
    let and = |more: &[Step]| [one_history(), more.to_vec()].concat();
    let case = |name, steps, rows: &[Row], requests| {
        let rows = rows.to_vec();
        Case { name, steps, rows, requests }
    };
    vec![
        case(
            "nothing is archived",
            vec![Saved(OLD, 0, 20, 0)],
            &[("now", "a snapshot"), ("r20", "a snapshot")],
            6,
        ),
        case(
            "a whole history",
            one_history(),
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
            and(&[
                Archived(live(OLD, 0, 21..=30, 10).packed()),
                Saved(OLD, 42, 40, 0),
                Archived(live(OLD, 0, 41..=45, 50)),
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
            "a gap, and a later snapshot",
            vec![
                Saved(OLD, 0, 20, 0),
                Begun(OLD, 0, None),
                Archived(live(OLD, 0, 21..=25, 10)),
                Archived(live(OLD, 0, 31..=40, 30)),
                Saved(OLD, 50, 40, 27),
                Archived(live(OLD, 0, 41..=45, 60)),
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
            and(&[Saved(OLD, 100, 50, 0), Saved(OLD, 200, 60, 55)]),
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
            and(&[Saved(OLD, 100, 40, 0), Saved(OLD, 200, 40, 0)]),
            &[
                ("now", "40 of 7-0: 40 + 0, at 39"),
                ("t150", "40 of 7-0: 40 + 0, at 39"),
                ("t250", "none: 40.."),
            ],
            50,
        ),
        case(
            "set back by etcd's restore, and archived",
            and(&[
                Saved(RESTORED, 60, 33, 0),
                Begun(RESTORED, 1, after(7, 0, true)),
                Archived(live(RESTORED, 1, 34..=37, 70)),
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
            143,
        ),
        case(
            "set back by etcd's restore, and only saved",
            and(&[Saved(RESTORED, 60, 35, 0)]),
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
            and(&[
                Saved(OLDER_DISK, 60, 45, 0),
                Begun(OLDER_DISK, 1, after(7, 0, true)),
                Archived(live(OLDER_DISK, 1, 46..=49, 70)),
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
            112,
        ),
        case(
            "set back by an older disk, and only saved",
            and(&[Saved(OLDER_DISK, 60, 45, 0)]),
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
            and(&[
                Saved(OTHER, 60, 30, 0),
                Begun(OTHER, 0, after(7, 0, true)),
                Archived(live(OTHER, 0, 31..=35, 70)),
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
            and(&[
                Saved(RAISED, 60, 1_000_000_040, 0),
                Begun(RAISED, 0, after(7, 0, true)),
                Archived(live(RAISED, 0, 1_000_000_041..=1_000_000_045, 70)),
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
            and(&[
                Saved(OTHER, 45, 30, 0),
                Begun(OTHER, 0, after(7, 0, true)),
                Archived(live(OTHER, 0, 31..=35, 70)),
                Archived(live(OLD, 0, 41..=60, 150)),
                Saved(OLD, 180, 60, 0),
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
            135,
        ),
        case(
            "a cluster of which nothing is archived",
            and(&[Saved(OTHER, 60, 35, 0)]),
            &[
                ("now", "a snapshot"),
                ("now@7", "40 of 7-0: 20 + 3, at 39"),
                ("r35", "35 of 7-0: 20 + 3, at 34"),
            ],
            47,
        ),
        case(
            "a history beside a member that the others outvoted",
            and(&[
                Saved(OLDER_DISK, 60, 45, 0),
                Begun(
                    OLDER_DISK,
                    1,
                    Some(After { cluster: 7, number: 0, apart: false, agreed_until: Some(28) }),
                ),
                Archived(live(OLDER_DISK, 1, 46..=49, 70)),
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
            and(&[Saved(OLD, 32, 32, 32), Begun(OLD, 1, after(7, 0, false))]),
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
            and(&[Saved(OLD, 60, 32, 32), Begun(OLD, 1, after(7, 0, false))]),
            &[("now", "32 of 7-1: 32 + 0"), ("r35", "set back after 34")],
            60,
        ),
        case(
            "changes with other rows do not extend the next history",
            and(&[Saved(OLDER_DISK, 32, 32, 32), Begun(OLDER_DISK, 1, after(7, 0, false))]),
            &[("now", "32 of 7-1: 32 + 0"), ("r35", "set back after 34")],
            60,
        ),
        case(
            "the next history begins at the last revision",
            and(&[Saved(OLD, 100, 40, 40), Begun(OLD, 1, after(7, 0, false))]),
            &[("t70", "40 of 7-0: 20 + 3, at 39")],
            30,
        ),
        case(
            "what is damaged",
            and(&[
                Saved(OLD, 42, 40, 0),
                Spoiled("/manifests/", 40),
                Archived(live(OLD, 0, 21..=30, 10).packed()),
                Flipped("/packs/", 21),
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
            and(&[Spoiled("/live/", 31)]),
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
            and(&[Spoiled("/live/", 26)]),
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
            and(&[Deleted("/histories/", 0)]),
            &[
                ("now", "40 of 7-0: 20 + 3, at 39"),
                ("r28", "28 of 7-0: 20 + 2, at 17"),
                ("t22", "30 of 7-0: 20 + 2, at 19, next 30"),
            ],
            39,
        ),
        case(
            "the record of a history is damaged",
            and(&[Spoiled("/histories/", 0)]),
            &[
                ("now", "40 of 7-0: 20 + 3, at 39"),
                ("r28", "28 of 7-0: 20 + 2, at 17"),
                ("t22", "30 of 7-0: 20 + 2, at 19, next 30"),
            ],
            39,
        ),
        case(
            "the first snapshot is gone",
            and(&[Saved(OLD, 42, 40, 0), Deleted("/manifests/", 20)]),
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
                Saved(OLD, 0, 20, 0),
                Begun(OLD, 0, None),
                Archived(live(OLD, 0, 21..=25, 10).ahead(500)),
                Archived(live(OLD, 0, 26..=30, 20).ahead(500)),
                Archived(live(OLD, 0, 31..=40, 30)),
                Archived(live(OLD, 0, 41..=45, 50)),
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
                Saved(OLD, 0, 20, 0),
                Begun(OLD, 0, None),
                Archived(live(OLD, 0, 21..=25, 10)),
                Archived(live(OLD, 0, 26..=30, 20).late()),
                Archived(live(OLD, 0, 31..=40, 30)),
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
            and(&[Imported(OLD, 50, 40), Imported(OLD, 55, 28)]),
            &[
                ("now", "40 of 7-0: 20 + 3, at 39"),
                ("r28", "28 of 7-0: 20 + 2, at 17"),
                ("r40", "40 of 7-0: 20 + 3, at 39"),
            ],
            51,
        ),
        case(
            "all changes are deleted",
            and(&[Looked, Deleted("/deltas/", 0)]),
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
            and(&[Looked, Deleted("/live/", 0)]),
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
            and(&[Looked, Deleted("/live/", 31)]),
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
            and(&[Looked, Deleted("/live/", 31), Saved(OLD, 100, 60, 50)]),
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
async fn a_name_means_one_moment_or_none() {
    let mut wrong = Vec::new();
    for case in cases() {
        wrong.extend(check(&case).await);
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test]
async fn an_agent_that_packs_meanwhile_hides_nothing() {
    for (name, expected) in [
        ("now", "40 of 7-0: 20 + 2, at 39"),
        ("r28", "28 of 7-0: 20 + 1, at 17"),
        ("t12", "23 of 7-0: 20 + 1, at 12, next 13"),
    ] {
        let world = World::after(&one_history()).await;
        world.pack_meanwhile(live(OLD, 0, 21..=30, 10).packed()).await;
        assert_eq!(told(world.find(name).await), expected, "{name}");
    }
}

/// Returns the missing revisions as `stream status` reports them, the missing changes as `stream
/// history` does, and the seconds of each gap on the agent's page.
async fn gaps_of(world: &World) -> [Vec<(i64, i64)>; 3] {
    let World { repository, cluster, .. } = world;
    let numbers =
        |gaps: Vec<(Revision, Revision)>| gaps.iter().map(|gap| (gap.0.0, gap.1.0)).collect();

    let revisions = Gaps::of_revisions(&archive::survey(repository, cluster).await.unwrap());

    let identities = Identities::none();
    let finder = Finder::new(repository, cluster, &identities, world::now());
    let selector = Selector { keys: vec![b"k".to_vec()], prefix: true, ..Selector::default() };
    let question = HistoryQuestion { selector, since: at(0), to: None };
    let history = archive::key_history(&finder, question).await.unwrap();
    assert!(history.changes.is_sorted_by(|one, next| one.revision < next.revision), "duplicates");

    let snapshots = repository.list(cluster).await.unwrap().ids;
    let periods = archive::archived_times(repository, cluster, &snapshots).await.unwrap().periods;
    let second = |time: DateTime<Utc>| (time - at(0)).num_seconds();
    let times = periods.iter().filter(|period| period.kind == PeriodKind::Gap);
    let times = times.map(|gap| (second(gap.from), second(gap.to))).collect();

    [numbers(revisions.missing), numbers(history.missing), times]
}

#[tokio::test]
async fn only_missing_revisions_are_gaps() {
    // The first history ends with revision 40, and is complete up to second 41.
    let next = |number: u16, second, revision| {
        vec![Saved(OLD, second, revision, 0), Begun(OLD, number, after(7, number - 1, false))]
    };
    let with = |steps: Vec<Step>, segment| [steps, vec![Archived(segment)]].concat();
    let none = || [vec![], vec![], vec![]];
    let cases = [
        ("one history", vec![], none()),
        ("overlapping", with(next(1, 35, 35), live(OLD, 1, 36..=45, 35)), none()),
        ("the same revision, later", with(next(1, 100, 40), live(OLD, 1, 41..=45, 200)), none()),
        ("one within another", [next(1, 32, 32), next(2, 38, 38)].concat(), none()),
        ("adjacent", next(1, 100, 41), [vec![], vec![(41, 41)], vec![(41, 100)]]),
        (
            "a gap",
            with(next(1, 100, 50), live(OLD, 1, 51..=55, 200)),
            [vec![(41, 49)], vec![(41, 50)], vec![(41, 100)]],
        ),
    ];
    for (name, steps, expected) in cases {
        let world = World::after(&[one_history(), steps].concat()).await;
        assert_eq!(gaps_of(&world).await, expected, "{name}");
    }
}

#[tokio::test]
async fn revisions_are_not_compared_across_a_restore() {
    let restore = vec![Saved(RAISED, 60, 1_000_000_040, 0), Begun(RAISED, 0, after(7, 0, true))];
    let world = World::after(&[one_history(), restore].concat()).await;

    let histories = archive::survey(&world.repository, &world.cluster).await.unwrap();

    let restored = vec![Revision(1_000_000_040)];
    assert_eq!(Gaps::of_revisions(&histories), Gaps { missing: Vec::new(), restored });
}
