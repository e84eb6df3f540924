//! Decodes a watch response without expanding its changes.
//!
//! One range deletion can put millions of changes into a response, and a list of them takes many
//! times its encoded size. They are therefore decoded one at a time, as the caller asks for them.

use bytes::{Buf, BufMut, Bytes};
use etcdr_schemas::pb::etcd as pb;
use prost::encoding::{DecodeContext, WireType, decode_key};
use prost::{DecodeError, Message};

/// The changes of one response, in order. A clone shares the response's memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes {
    /// The remaining fields of the response, which are known to be valid.
    encoded: Bytes,
}

/// A put or deletion of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Whether the change is a deletion.
    pub deletes: bool,
    /// The encoded `mvccpb.KeyValue`, as the member stores it. For a deletion, it contains only the
    /// key and the revision.
    pub message: Bytes,
}

/// A response whose events are still encoded.
#[derive(Debug, Default)]
pub(super) struct WatchResponse {
    /// All fields except the events.
    pub(super) fields: pb::WatchResponse,
    /// The events, or `None` if there are none.
    pub(super) changes: Option<Changes>,
}

impl Iterator for Changes {
    type Item = Change;

    fn next(&mut self) -> Option<Change> {
        let event = decode_next_event(&mut self.encoded, &mut pb::WatchResponse::default());
        event.ok()?.map(|event| Change { deletes: event.r#type == 1, message: event.kv })
    }
}

/// Only decoding is used, which calls [`Message::merge`] once with the whole message.
impl Message for WatchResponse {
    fn merge(&mut self, mut buf: impl Buf) -> Result<(), DecodeError> {
        let encoded = buf.copy_to_bytes(buf.remaining());
        let mut remaining = encoded.clone();
        while decode_next_event(&mut remaining, &mut self.fields)?.is_some() {
            self.changes.get_or_insert_with(|| Changes { encoded: encoded.clone() });
        }
        Ok(())
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        self.fields.merge_field(tag, wire_type, buf, context)
    }

    fn encode_raw(&self, buf: &mut impl BufMut) {
        self.fields.encode_raw(buf);
    }

    fn encoded_len(&self) -> usize {
        self.fields.encoded_len()
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

/// Consumes `encoded` up to the end of its next event, and merges other fields into `fields`.
fn decode_next_event(
    encoded: &mut Bytes,
    fields: &mut pb::WatchResponse,
) -> Result<Option<pb::Event>, DecodeError> {
    while encoded.has_remaining() {
        let (tag, wire_type) = decode_key(encoded)?;
        fields.merge_field(tag, wire_type, encoded, DecodeContext::default())?;
        if let Some(event) = fields.events.pop() {
            return Ok(Some(event));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_decoded_like_the_generated_message_but_not_expanded() {
        let event = |r#type, kv: &'static [u8]| pb::Event { r#type, kv: kv.into() };
        let fields = pb::WatchResponse { compact_revision: 7, ..pb::WatchResponse::default() };
        let mixed = vec![event(0, b"put"), event(1, b"deletion"), event(0, b"")];
        for events in [Vec::new(), mixed, vec![event(0, b""); 10_000]] {
            let events = pb::WatchResponse { events, ..pb::WatchResponse::default() };
            // Protobuf allows the other fields to follow the events.
            let encoded = Bytes::from([events.encode_to_vec(), fields.encode_to_vec()].concat());

            let response = WatchResponse::decode(encoded.clone()).unwrap();

            assert_eq!(response.fields, fields);
            assert!(response.fields.events.capacity() < 10);
            assert_eq!(response.changes.is_none(), events.events.is_empty());
            let changes = response.changes.into_iter().flatten();
            let expected = events.events.into_iter().map(|event| (event.r#type == 1, event.kv));
            assert!(changes.map(|change| (change.deletes, change.message)).eq(expected));
            assert!(WatchResponse::decode(encoded.slice(..encoded.len() - 1)).is_err());
        }
    }
}
