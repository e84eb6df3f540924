use etcdr_schemas::lineage::Relation;

use super::*;

/// Summarizes records that are written as `REVISION:KEY=VALUE`, or `REVISION:KEY` for a deletion.
fn summary(records: &str) -> RecordSummary {
    let mut summary = RecordSummary::default();
    for word in records.split_whitespace() {
        let (revision, change) = word.split_once(':').unwrap();
        let (key, value) = change.split_once('=').unwrap_or((change, ""));
        let main = Revision(revision.parse().unwrap());
        let row = RowKey { main, sub: 0, tombstone: !change.contains('=') };
        let record =
            KeyValue { key: key.as_bytes(), value: value.as_bytes(), ..Default::default() };
        summary.add(Record::new(row, &record));
    }
    summary
}

#[test]
fn only_differences_that_compaction_cannot_explain_are_breaks() {
    use Relation::{Continues, Diverged, Unknown};
    let cases = [
        ("2:a=1 3:b=1", "2:a=1 3:b=1 4:a=2", Continues, [0, 1]),
        ("2:a=1 3:b=1", "3:b=1 4:a=2", Continues, [0, 1]),
        ("2:a=1 3:b=1", "2:a=1 3:b=2 4:c=1 5:c", Diverged, [1, 3]),
        ("2:a=1 3:b=1", "2:a=1 4:b=2", Unknown, [1, 2]),
        ("3:a=1", "9:a=2", Unknown, [2, 8]),
        // The later state has a live key that the earlier one would have kept.
        ("4:a=1", "3:b=1 9:a=2", Diverged, [3, 8]),
        ("2:a=1 3:b=1 4:b=2", "2:a=1 3:b=1 1000000003:= 1000000004:c=1", Diverged, [1, 1]),
        ("2:a=1 3:b=1 4:b=2", "2:a=1 3:b=1 1000000004:c=1", Diverged, [1, 1]),
    ];
    for (earlier, later, relation, changes) in cases {
        let sides = [summary(earlier), summary(later)];
        let states =
            sides.each_ref().map(|it| it.state(State::new(None, it.last_revision(), None)));
        let evidence = sides[0].compare(&sides[1]);
        assert_eq!(evidence, sides[1].compare(&sides[0]), "{later}");
        assert_eq!(evidence.relate(&states[0], &states[1]).relation, relation, "{later}");

        let shared = evidence.matched.unwrap_or(Revision::FIRST);
        assert_eq!(sides.map(|side| side.changes_after(shared)), changes, "{later}");
    }
}

#[test]
fn keys_are_counted_without_deleted_keys_and_bumps() {
    assert_eq!(summary("2:a=1 3:b=1 4:a=2 5:b 900:= 901:c=1").key_count(), Some(2));
}

#[test]
fn thinned_out_records_are_not_missing() {
    let mut earlier = summary("2:a=1 3:b=1 4:c=1 5:d=1 6:e=1 7:f=1");
    earlier.thin_out();
    assert_eq!(earlier.records.len(), 5);
    assert_eq!(earlier.compare(&summary("3:b=1 9:a=2")), RecordEvidence::default());
}

#[test]
fn objects_of_a_new_control_plane_are_not_client_writes() {
    let cases = [
        ("compact_rev_key", true),
        ("/registry/ranges/serviceips", true),
        ("/registry/namespaces/default", true),
        ("/registry/services/specs/default/kubernetes", true),
        ("/registry/events/default/cp1.17", true),
        ("/registry/leases/kube-node-lease/cp1", true),
        ("/registry/apiregistration.k8s.io/apiservices/v1.apps", true),
        ("/registry/configmaps/default/prices", false),
        ("/registry/namespaces/shop", false),
        ("/registry/persistentvolumes/data", false),
        ("/service/postgres/leader", false),
    ];
    for (key, expected) in cases {
        assert_eq!(is_written_by_new_control_plane(key.as_bytes()), expected, "{key}");
    }
}
