//! Detects keys of etcd's v2 API on a live member, and warns that snapshots do not contain them.

use etcdr_node::{read_v2_root, response_timeout};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{Behavior, EtcdVersion, Notice, NoticeKind};
use serde_json::Value;

use super::query::ETCD_QUERY_TIMEOUT;
use super::source::SourceMember;

/// The v2 API's error code for a request without credentials when v2 authentication is enabled.
const V2_UNAUTHORIZED_CODE: u64 = 110;

/// Returns `true` if the member serves the v2 API and has keys in it. A failed request yields
/// `false`, because most members do not serve that API and a gRPC proxy cannot.
pub(super) async fn has_v2_keys(source: &SourceMember) -> bool {
    let version = source.status().and_then(|status| status.version.parse::<EtcdVersion>().ok());
    if version.is_none_or(|version| version.has(Behavior::LacksV2Api)) {
        return false;
    }

    let response = response_timeout(ETCD_QUERY_TIMEOUT, read_v2_root(&source.options)).await;
    matches!(response, Ok(Ok(body)) if indicates_v2_usage(&body))
}

/// Returns `true` if the response for the v2 root directory lists keys or demands authentication.
///
/// v2 authentication needs a root user that was created through the v2 API, so that API is in use.
fn indicates_v2_usage(body: &[u8]) -> bool {
    let response: Value = serde_json::from_slice(body).unwrap_or_default();
    response.pointer("/node/nodes/0").is_some()
        || response.get("errorCode").and_then(Value::as_u64) == Some(V2_UNAUTHORIZED_CODE)
}

/// Returns the warning that snapshots do not include v2 keys.
pub(super) fn v2_keys_not_saved_warning() -> Notice {
    NoticeKind::EtcdV2Keys.with(
        "the cluster has keys in etcd's v2 store, which snapshots do not include. Back up these \
         keys separately, or move them to the v3 API",
    )
}

/// Returns the warning for a snapshot whose cluster had v2 keys when it was saved.
pub fn v2_keys_warning(manifest: &Manifest) -> Option<Notice> {
    manifest.source.v2_keys.then(v2_keys_not_saved_warning)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v2_usage_is_detected_from_keys_or_an_authentication_error() {
        for (body, expected) in [
            (r#"{"action":"get","node":{"dir":true,"nodes":[{"key":"/a","dir":true}]}}"#, true),
            (r#"{"errorCode":110,"message":"The request requires user authentication"}"#, true),
            (r#"{"action":"get","node":{"dir":true}}"#, false),
            ("404 page not found", false),
        ] {
            assert_eq!(indicates_v2_usage(body.as_bytes()), expected, "{body}");
        }
    }
}
