//! Converts gRPC and transport failures into errors that identify the endpoint and the user.

use std::error::Error as StdError;
use std::io;
use std::time::Duration;

use etcdr_schemas::secrets::hide;
use tonic::{Code, Status};

use crate::dial::LastTlsFault;
use crate::error::{Error, LEARNER_REFUSAL, TlsFault};

/// The details of a connection that are needed to report a failed call.
#[derive(Debug, Clone, Default)]
pub(crate) struct RpcErrorContext {
    pub(crate) endpoint: String,
    pub(crate) user: Option<String>,
    /// Whether a client certificate is configured.
    pub(crate) has_client_cert: bool,
    /// The timeout for a connection attempt.
    pub(crate) dial_timeout: Duration,
    /// The most recent TLS failure on this connection.
    pub(crate) last_tls_fault: LastTlsFault,
}

impl RpcErrorContext {
    /// Converts a gRPC error status into an [`Error`].
    ///
    /// A status with a source was generated locally for a broken connection. A status without a
    /// source came from the server.
    pub(crate) fn grpc_status_error(&self, call: &'static str, status: &Status) -> Error {
        let endpoint = self.endpoint.clone();
        if let Some(cause) = status.source() {
            return self.connection_error(Some(call), cause);
        }

        let message = sanitize_server_text(status.message());
        let contains = |part: &str| status.message().contains(part);
        match status.code() {
            Code::Unauthenticated => {
                Error::Unauthenticated { endpoint, call, message, stale_token: true }
            }
            // Match on etcd's messages, because unrelated errors share the same status codes, and
            // Snapshot and HashKV set no code at all.
            _ if contains("permission denied") => {
                let user = self.user.clone().unwrap_or_else(|| "the client".into());
                Error::Denied { endpoint, call, user, message }
            }
            _ if contains("invalid auth token") || contains("revision of auth store is old") => {
                Error::Unauthenticated { endpoint, call, message, stale_token: true }
            }
            _ if contains("user name is empty") => {
                // Authentication was enabled after the client connected, so logging in may help.
                Error::Unauthenticated { endpoint, call, message, stale_token: true }
            }
            _ if contains("authentication failed") => {
                Error::Unauthenticated { endpoint, call, message, stale_token: false }
            }
            // The code of these changed in etcd 3.6. Both conditions end without intervention.
            _ if contains(LEARNER_REFUSAL) || contains("not capable") => {
                Error::Unavailable { endpoint, call, message }
            }
            Code::OutOfRange if contains("revision") => Error::Revision { endpoint, call, message },
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => {
                Error::Unavailable { endpoint, call, message }
            }
            code => Error::Rpc { endpoint, call, code, message },
        }
    }

    /// Converts a transport failure into an [`Error`]. `call` is `None` while connecting.
    pub(crate) fn connection_error(
        &self,
        call: Option<&'static str>,
        error: &(dyn StdError + 'static),
    ) -> Error {
        let endpoint = self.endpoint.clone();
        if let Some((fault, detail)) = self.last_tls_fault.take() {
            // Before Go 1.21, the server reports a missing client certificate as a bad one.
            let fault = match fault {
                TlsFault::ClientCertificateRefused if !self.has_client_cert => {
                    TlsFault::ClientCertificateMissing
                }
                other => other,
            };
            return Error::Tls { endpoint, fault, detail: sanitize_server_text(&detail) };
        }

        if is_timeout(error) {
            return self.timeout_error(call.unwrap_or("connect"), self.dial_timeout);
        }

        let reason = describe_causes(error);
        match call {
            Some(call) if !is_connection_refused(error) => Error::Lost { endpoint, call, reason },
            _ => Error::Connect { endpoint, reason },
        }
    }

    pub(crate) fn timeout_error(&self, call: &'static str, after: Duration) -> Error {
        Error::Timeout { endpoint: self.endpoint.clone(), call, after }
    }

    pub(crate) fn invalid_reply_error(&self, call: &'static str, what: impl Into<String>) -> Error {
        Error::InvalidReply { endpoint: self.endpoint.clone(), call, what: what.into() }
    }
}

/// Returns `error` and its causes, outermost first. An `io::Error` is unwrapped explicitly, because
/// its `source` skips the error that it wraps.
fn cause_chain<'e>(error: &'e (dyn StdError + 'static)) -> Vec<&'e (dyn StdError + 'static)> {
    const MAX_DEPTH: usize = 16;

    let next_cause = |error: &'e (dyn StdError + 'static)| -> Option<&'e (dyn StdError + 'static)> {
        match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(wrapped) => Some(wrapped),
            None => error.source(),
        }
    };
    std::iter::successors(Some(error), |error| next_cause(*error)).take(MAX_DEPTH).collect()
}

fn is_timeout(error: &(dyn StdError + 'static)) -> bool {
    cause_chain(error).iter().any(|cause| {
        cause
            .downcast_ref::<io::Error>()
            .is_some_and(|io_error| io_error.kind() == io::ErrorKind::TimedOut)
    })
}

fn is_connection_refused(error: &(dyn StdError + 'static)) -> bool {
    cause_chain(error).iter().any(|cause| {
        cause.downcast_ref::<io::Error>().is_some_and(|io_error| {
            matches!(io_error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound)
        })
    })
}

/// Joins the messages of `error` and its causes, outermost first. Omits tonic's generic "transport
/// error" and any message that a wrapper has already included.
fn describe_causes(error: &(dyn StdError + 'static)) -> String {
    let mut parts: Vec<String> = Vec::new();
    for cause in cause_chain(error) {
        let text = sanitize_server_text(&cause.to_string());
        if text != "transport error" && !parts.iter().any(|part| part.contains(&text)) {
            parts.push(text);
        }
    }

    if parts.is_empty() { "transport error".into() } else { parts.join(": ") }
}

/// Makes a server's or a library's message safe to print. It may echo a credential.
pub(crate) fn sanitize_server_text(text: &str) -> String {
    sanitize_server_value(&hide(text))
}

/// Replaces the control characters in a value from a server, and limits its length.
pub(crate) fn sanitize_server_value(text: &str) -> String {
    const MAX_CHARS: usize = 300;
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MAX_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::Diagnose;

    use super::*;

    fn status_error(code: Code, message: &str) -> Error {
        let context = RpcErrorContext {
            endpoint: "h:1".into(),
            user: Some("bob".into()),
            ..RpcErrorContext::default()
        };
        context.grpc_status_error("Snapshot", &Status::new(code, message))
    }

    #[test]
    fn etcd_errors_are_distinguished() {
        let denied = status_error(Code::PermissionDenied, "etcdserver: permission denied");
        let denied_without_code = status_error(Code::Unknown, "auth: permission denied");
        assert!(matches!(denied_without_code, Error::Denied { .. }));
        assert!(
            denied.to_string().contains("bob")
                && denied.diagnosis().next.to_string().contains("root role")
        );

        assert!(
            status_error(Code::Unauthenticated, "etcdserver: invalid auth token")
                .is_stale_auth_token()
        );
        let old_auth_revision =
            status_error(Code::InvalidArgument, "etcdserver: revision of auth store is old");
        assert!(old_auth_revision.is_stale_auth_token());

        let empty_user = status_error(Code::InvalidArgument, "etcdserver: user name is empty");
        assert!(
            empty_user.is_auth_error()
                && empty_user.is_stale_auth_token()
                && empty_user.is_permanent()
        );

        let wrong_password = status_error(
            Code::InvalidArgument,
            "etcdserver: authentication failed, invalid user ID or password",
        );
        assert!(wrong_password.is_auth_error() && !wrong_password.is_stale_auth_token());

        let compacted = status_error(
            Code::OutOfRange,
            "etcdserver: mvcc: required revision has been compacted",
        );
        assert!(matches!(compacted, Error::Revision { .. }));

        assert!(!status_error(Code::Unavailable, "etcdserver: no leader").is_permanent());
        assert!(status_error(Code::Unimplemented, "unknown service").is_permanent());
    }

    #[test]
    fn server_message_is_truncated_to_a_single_line() {
        let text = status_error(Code::Unknown, &"x\n\u{1b}[2J".repeat(1000)).to_string();
        assert!(text.len() < 500 && !text.contains(['\n', '\u{1b}']), "{text:?}");
    }
}
