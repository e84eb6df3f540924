//! Fuzzes the decoder of Kubernetes objects, and the other readers of the table of their fields.

use etcdr_restore_engine::kubernetes::{Object, UnknownFields};

/// Checks that unknown fields are always reported, and are the only difference between the two
/// modes of the decoder.
pub(crate) fn run(data: &[u8]) {
    let object = Object::plain(b"/registry/pods/a/b", data);
    let numbered = object.decode(UnknownFields::Numbered);
    let omitted = object.decode(UnknownFields::Omitted);
    assert_eq!(numbered.is_some(), omitted.is_some());
    if let (Some(numbered), Some(omitted)) = (numbered, omitted) {
        assert!(numbered.json.is_object());
        assert_eq!(numbered.unknown_fields, omitted.unknown_fields);
        assert!(numbered.json == omitted.json || !numbered.unknown_fields.is_empty());
    }

    let _ = object.facts();
    let _ = object.task();
}
