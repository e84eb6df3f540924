//! Tests that receipts and state files from an earlier build keep their serialized names.

use std::fs;
use std::path::Path;

use etcdr_platform::member_record::{MemberRecord, Order};
use etcdr_schemas::report::{NodeStatus, Report, RestoreReceipt, UndeleteReport};
use etcdr_upkeep::status::Survey;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

type RoundTrip = fn(&Value) -> serde_json::Result<Value>;

const FIXTURES: &str = "../../tests/repositories/local-files";

/// The round-trip function for each fixture, by file name prefix.
const READERS: [(&str, RoundTrip); 6] = [
    ("clusters", round_trip::<Survey>),
    ("node-member", round_trip::<MemberRecord>),
    ("node-order", round_trip::<Order>),
    ("node-status", round_trip::<NodeStatus>),
    ("restore-receipt", round_trip::<Report<RestoreReceipt>>),
    ("undelete-receipt", round_trip::<Report<UndeleteReport>>),
];

fn round_trip<T: Serialize + DeserializeOwned>(stored: &Value) -> serde_json::Result<Value> {
    serde_json::to_value(T::deserialize(stored)?)
}

/// Asserts that `rewritten` contains every value in `stored`. Additional fields are allowed.
fn assert_preserved(stored: &Value, rewritten: &Value, path: &str) {
    match stored {
        Value::Object(fields) => {
            for (name, value) in fields {
                assert_preserved(value, &rewritten[name], &format!("{path}.{name}"));
            }
        }
        Value::Array(items) => {
            assert_eq!(rewritten.as_array().map(Vec::len), Some(items.len()), "{path}");
            for (index, item) in items.iter().enumerate() {
                assert_preserved(item, &rewritten[index], &format!("{path}[{index}]"));
            }
        }
        _ => assert_eq!(rewritten, stored, "{path}"),
    }
}

#[test]
fn every_stored_field_survives_a_round_trip() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(FIXTURES);
    let mut unused_readers = Vec::from(READERS.map(|(prefix, _)| prefix));

    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        // The journal's type is private, so a unit test in `recover` reads these fixtures.
        if name.starts_with("journal") {
            continue;
        }
        let (prefix, reader) = READERS.iter().find(|(prefix, _)| name.starts_with(prefix)).unwrap();
        unused_readers.retain(|unused| unused != prefix);

        let stored: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        let rewritten = reader(&stored).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_preserved(&stored, &rewritten, name);
    }

    assert!(unused_readers.is_empty(), "no fixtures for {unused_readers:?}");
}
