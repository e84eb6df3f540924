//! Fuzzes the decoder of Kubernetes objects, and the other readers of the table of their fields.

use etcdr_restore_engine::kubernetes::facts::{ObjectFacts, Task};
use etcdr_restore_engine::kubernetes::{ObjectKey, UnknownFields, decode};

/// Checks that unknown fields are always reported, and are the only difference between the two
/// modes of the decoder.
pub(crate) fn run(data: &[u8]) {
    let numbered = decode(data, UnknownFields::Numbered);
    let omitted = decode(data, UnknownFields::Omitted);
    assert_eq!(numbered.is_some(), omitted.is_some());
    if let (Some(numbered), Some(omitted)) = (numbered, omitted) {
        assert!(numbered.json.is_object());
        assert_eq!(numbered.unknown_fields, omitted.unknown_fields);
        assert!(numbered.json == omitted.json || !numbered.unknown_fields.is_empty());
    }

    let key = ObjectKey::parse(b"/registry/pods/a/b").expect("the key names a pod");
    let _ = ObjectFacts::decode(&key, data);
    let _ = Task::decode(&key, data);
}
