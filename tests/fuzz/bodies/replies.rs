//! Fuzzes the decoding of etcd's gRPC responses.

use etcdr_schemas::pb::etcd as pb;
use prost::Message;

/// Checks that every accepted response survives a round trip through its encoding.
pub(crate) fn run(data: &[u8]) {
    macro_rules! assert_round_trip {
        ($($type:ty),*) => { $(
            if let Ok(reply) = <$type>::decode(data) {
                let redecoded = <$type>::decode(&*reply.encode_to_vec());
                assert_eq!(redecoded.as_ref().ok(), Some(&reply));
            }
        )* };
    }

    assert_round_trip!(
        pb::StatusResponse,
        pb::AlarmResponse,
        pb::MemberListResponse,
        pb::RangeResponse
    );
    assert_round_trip!(pb::LeaseLeasesResponse, pb::UserListResponse, pb::WatchResponse);
}
