//! Tests that the holes of an interrupted copy never look like the end of the change archive.

use super::world::Step::{Archive, BeginTimeline, Save};
use super::world::{TestRepository, live};
use super::{OLD, summarize};

/// The first revisions of the segments, each of which has five. The first three are merged ones.
const STARTS: [i64; 6] = [21, 26, 31, 36, 41, 46];

#[tokio::test]
async fn every_point_behind_a_hole_is_refused_with_the_last_one_before_it() {
    // An old timeline is listed from its snapshots, and a young one from its start.
    for base_second in [0, -86_400] {
        // Each bit is a segment. A copy writes the first one before all others.
        for present in (1..1 << STARTS.len()).step_by(2) {
            let mut steps = vec![Save(OLD, base_second, 20, 0), BeginTimeline(OLD, 0, None)];
            let (mut reached, mut end) = (20, 20);
            for (index, first) in STARTS.into_iter().enumerate() {
                if present >> index & 1 == 1 {
                    let segment = live(OLD, 0, first..=first + 4, first);
                    steps.push(Archive(if index < 3 { segment.packed() } else { segment }));
                    end = first + 4;
                    if first == reached + 1 {
                        reached = end;
                    }
                }
            }
            let world = TestRepository::build(&steps).await;

            let mut cases = vec![("now".to_owned(), end)];
            for revision in (23..end).step_by(5) {
                cases.extend([
                    (format!("r{revision}"), revision),
                    (format!("t{revision}"), revision),
                ]);
            }
            for (name, revision) in cases {
                let found = summarize(world.find(&name).await);
                let is_expected = if revision <= reached {
                    found.starts_with(&format!("{revision} of"))
                } else {
                    // The second form is that of a host which has seen later changes.
                    found.starts_with(&format!("none: {reached}.."))
                        || found.starts_with("gone: ")
                            && found.ends_with(&format!("left {reached}"))
                };
                assert!(is_expected, "{present:06b} {name}: {found}");
            }
        }
    }
}
