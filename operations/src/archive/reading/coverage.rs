//! Which segments lead from a snapshot to a revision.

use std::ops::Range;

use etcdr_repository::ListedSegment;
use etcdr_schemas::Revision;
use etcdr_schemas::stream::SegmentKind;

/// The segments of a listing that can lead from a snapshot to a revision. Those that begin later
/// are of no use, and of those before the snapshot, a pack may reach beyond it.
#[must_use]
pub fn between(listed: &[ListedSegment], base: Revision, to: Revision) -> Range<usize> {
    let end = listed.partition_point(|one| one.first <= to);
    let begin = listed.partition_point(|one| one.first <= base);
    let before = listed.get(..begin).unwrap_or_default();
    let pack = before.iter().rposition(|one| one.kind == SegmentKind::Pack);
    pack.unwrap_or(begin).min(begin.saturating_sub(1))..end
}

/// The revisions that a segment holds, first and last.
pub type Held = (Revision, Revision);

/// The next segment on the way: the one that reaches farthest of those that begin at or before the
/// revision that is wanted next. `held` are sorted by their first revision.
#[must_use]
pub fn next(held: &[Held], wanted: Revision) -> Option<usize> {
    let begun = held.partition_point(|(first, _)| *first <= wanted);
    let fitting = held.iter().enumerate().take(begun).filter(|(_, (_, last))| *last >= wanted);
    fitting.max_by_key(|(_, (_, last))| *last).map(|(at, _)| at)
}

/// The segments that lead from after `base` up to `to`, in order.
///
/// # Errors
/// The last revision that is reached, when there is a hole behind it.
pub fn way(held: &[Held], base: Revision, to: Revision) -> Result<Vec<usize>, Revision> {
    let (mut at, mut way) = (base, Vec::new());
    while at < to {
        let Some(found) = next(held, Revision(at.0 + 1)) else { return Err(at) };
        way.push(found);
        at = held.get(found).map_or(to, |(_, last)| *last);
    }
    Ok(way)
}

/// What segments hold together, from one hole to the next. `held` are sorted by their first
/// revision.
#[must_use]
pub fn runs(held: impl IntoIterator<Item = Held>) -> Vec<Held> {
    let mut runs = Vec::<Held>::new();
    for (first, last) in held {
        match runs.last_mut() {
            Some(run) if first.0 <= run.1.0.saturating_add(1) => run.1 = run.1.max(last),
            _ => runs.push((first, last)),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packs_are_preferred_and_holes_are_found() {
        let held = |all: &[(i64, i64)]| -> Vec<Held> {
            all.iter().map(|(first, last)| (Revision(*first), Revision(*last))).collect()
        };
        let stream = held(&[(10, 40), (10, 14), (15, 20), (35, 45), (46, 50), (60, 70)]);
        let way = |base, to| way(&stream, Revision(base), Revision(to));
        assert_eq!(way(9, 9), Ok(vec![]));
        assert_eq!(way(9, 12), Ok(vec![0]));
        assert_eq!(way(9, 50), Ok(vec![0, 3, 4]));
        assert_eq!(way(20, 44), Ok(vec![0, 3]));
        assert_eq!(way(9, 51), Err(Revision(50)));
        assert_eq!(way(5, 20), Err(Revision(5)));
        assert_eq!(way(59, 70), Ok(vec![5]));
        assert_eq!(runs(stream.clone()), held(&[(10, 50), (60, 70)]));
    }
}
