//! Watches all keys on one member for changes.
//!
//! The watch has no filter. Each change is passed on in the encoding that the member sends and
//! stores, without being decoded and re-encoded.

use etcdr_schemas::pb::etcd as pb;
use etcdr_schemas::{ClusterId, Revision};
use futures_util::{Stream, StreamExt as _, stream};
use tokio::sync::oneshot;
use tonic::{Status, Streaming};

use crate::call;
use crate::call_context::{RpcErrorContext, sanitize_server_text};
use crate::connection::GrpcConnection;
use crate::error::Error;

mod response;

use response::WatchResponse;
pub use response::{Change, Changes};

/// An open watch on all keys.
pub struct Watch {
    /// The event that was received while opening the watch, until [`Watch::next`] returns it.
    first_event: Option<WatchEvent>,
    responses: Streaming<WatchResponse>,
    context: RpcErrorContext,
    _request_guard: RequestStreamGuard,
}

/// A guard that keeps a request stream open until it is dropped.
///
/// hyper keeps a call and its connection alive until the request stream ends, even if the responses
/// are no longer read.
pub(crate) struct RequestStreamGuard {
    _close_on_drop: oneshot::Sender<()>,
}

impl RequestStreamGuard {
    /// Returns a guard, and a stream that yields `request` and ends when the guard is dropped.
    pub(crate) fn with_request<Q: Send + 'static>(
        request: Q,
    ) -> (Self, impl Stream<Item = Q> + Send + 'static) {
        let (close_sender, closed) = oneshot::channel();
        let requests = stream::once(std::future::ready(request)).chain(stream::pending());
        (Self { _close_on_drop: close_sender }, requests.take_until(closed))
    }
}

/// An event received from a [`Watch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// The member has created the watch.
    Begun {
        /// The ID of the member's cluster.
        cluster_id: ClusterId,
        /// The member's revision when the watch was created.
        revision: Revision,
    },
    /// All changes of one or more revisions, in order.
    Changes(Changes),
    /// The requested revision has been compacted. The value is the compact revision.
    Compacted(Revision),
    /// The next response exceeds the size limit. The watch has ended, and a new watch from the same
    /// revision would end in the same way.
    TooLarge,
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("endpoint", &self.context.endpoint).finish_non_exhaustive()
    }
}

impl Watch {
    /// Opens a watch starting at revision `from`, and waits for the first response, because
    /// authentication errors are not reported before that. The member ends the watch if it has no
    /// leader.
    pub(crate) async fn open(connection: &GrpcConnection, from: Revision) -> Result<Self, Error> {
        let create = pb::WatchCreateRequest {
            // In etcd's API, a key and range end of `\0` select all keys.
            key: vec![0].into(),
            range_end: vec![0].into(),
            start_revision: from.0,
        };
        let request = pb::WatchRequest { create_request: Some(create) };
        let (request_guard, requests) = RequestStreamGuard::with_request(request);

        let timeout = connection.command_timeout();
        let responses = connection.call_streaming(call::WATCH_ALL_KEYS, requests, timeout).await?;
        let context = connection.error_context().clone();
        let mut watch =
            Self { first_event: None, responses, context, _request_guard: request_guard };

        let first_event = tokio::time::timeout(timeout, watch.next()).await;
        let timed_out = |_| watch.context.timeout_error(call::WATCH_ALL_KEYS.name, timeout);
        let first_event = first_event.map_err(timed_out)??;
        Ok(Self { first_event: Some(first_event), ..watch })
    }

    /// Waits for the next event.
    ///
    /// # Errors
    /// Returns [`Error::Lost`] if the member ends the watch, or another error if the call fails.
    pub async fn next(&mut self) -> Result<WatchEvent, Error> {
        if let Some(first_event) = self.first_event.take() {
            return Ok(first_event);
        }

        let name = call::WATCH_ALL_KEYS.name;
        loop {
            let response = self.responses.next().await.ok_or_else(|| Error::Lost {
                endpoint: self.context.endpoint.clone(),
                call: name,
                reason: "the member closed the watch".to_owned(),
            })?;
            let WatchResponse { fields: response, changes } = match response {
                // This message comes from tonic's response size limit.
                Err(status) if status.message().contains("message length too large") => {
                    return Ok(WatchEvent::TooLarge);
                }
                response => {
                    response.map_err(|status| self.context.grpc_status_error(name, &status))?
                }
            };

            let header = response.header.unwrap_or_default();
            if response.compact_revision > 0 {
                return Ok(WatchEvent::Compacted(Revision(response.compact_revision)));
            }
            if response.canceled {
                return Err(cancellation_error(&self.context, name, &response.cancel_reason));
            }
            if response.created {
                return Ok(WatchEvent::Begun {
                    cluster_id: ClusterId(header.cluster_id),
                    revision: Revision(header.revision),
                });
            }
            if let Some(changes) = changes {
                return Ok(WatchEvent::Changes(changes));
            }
        }
    }
}

/// Converts the reason for a canceled watch into an error. etcd sends the reason in a response
/// message rather than as the call's status.
pub(crate) fn cancellation_error(
    context: &RpcErrorContext,
    call: &'static str,
    reason: &str,
) -> Error {
    match context.grpc_status_error(call, &Status::unknown(reason)) {
        error if error.is_auth_error() => error,
        _ => {
            let separator = if reason.is_empty() { "" } else { ": " };
            let reason =
                format!("the member canceled the watch{separator}{}", sanitize_server_text(reason));
            Error::Lost { endpoint: context.endpoint.clone(), call, reason }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cancel reasons are the messages that etcd 3.4 to 3.6 send.
    #[test]
    fn cancel_reasons_are_classified() {
        let context = RpcErrorContext { endpoint: "h:1".into(), ..RpcErrorContext::default() };
        let denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
        let stale = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
        for (reason, fresh_token_may_help, text) in [
            (denied, true, "denied the Watch request from the client"),
            (stale, true, "etcd at h:1 could not authenticate"),
            ("etcdserver: revision of auth store is old", true, "could not authenticate"),
            ("", false, "during the Watch request: the member canceled the watch"),
            ("mvcc: no\nspace", false, "the member canceled the watch: mvcc: no space"),
        ] {
            let error = cancellation_error(&context, "Watch", reason);
            assert_eq!(error.may_need_fresh_token(), fresh_token_may_help, "{reason}");
            assert!(error.to_string().contains(text), "{error}");
        }
    }
}
