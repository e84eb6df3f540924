//! Errors from etcd connections, requests, snapshot streams and child processes.

use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, io};

use etcdr_schemas::{Diagnose, Diagnosis, ExitCode, Message, Subcommand, message};
use rustls::client::VerifierBuilderError;
use rustls::pki_types::pem;
use tokio::task::JoinError;
use tonic::Code;

/// The error type of this crate.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The options are invalid or contradict each other.
    #[error("{what}")]
    Config {
        /// A description of the problem.
        what: String,
    },
    /// A file specified in the options cannot be read.
    #[error("cannot read {path}: {source}")]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },

    /// DNS discovery found no endpoint.
    #[error("cannot discover the etcd endpoints for domain {domain}: {reason}")]
    Discovery {
        /// The domain that was queried.
        domain: String,
        /// The error messages of the failed lookups.
        reason: String,
    },
    /// The connection could not be established.
    #[error("cannot connect to etcd at {endpoint}: {reason}")]
    Connect {
        /// The etcd endpoint.
        endpoint: String,
        /// The messages of the underlying errors.
        reason: String,
    },
    /// A TLS session could not be established.
    #[error("cannot establish a TLS connection to etcd at {endpoint}: {fault} ({detail})")]
    Tls {
        /// The etcd endpoint.
        endpoint: String,
        /// The kind of TLS failure.
        fault: TlsFault,
        /// The error message from the TLS library.
        detail: String,
    },
    /// The connection was lost during a request.
    #[error("lost the connection to etcd at {endpoint} during the {call} request: {reason}")]
    Lost {
        /// The etcd endpoint.
        endpoint: String,
        /// The name of the failed RPC.
        call: &'static str,
        /// The messages of the underlying errors.
        reason: String,
    },
    /// etcd did not respond in time.
    #[error("timed out after {} s waiting for etcd at {endpoint} ({call})", after.as_secs_f32())]
    Timeout {
        /// The etcd endpoint.
        endpoint: String,
        /// The name of the RPC, or `connect` if the connection attempt timed out.
        call: &'static str,
        /// The timeout that expired.
        after: Duration,
    },

    /// etcd could not authenticate the client.
    #[error("etcd at {endpoint} could not authenticate the {call} request: {message}")]
    Unauthenticated {
        /// The etcd endpoint.
        endpoint: String,
        /// The name of the failed RPC.
        call: &'static str,
        /// The error message from etcd.
        message: String,
        /// Whether the token was rejected or missing, so that logging in again may help.
        stale_token: bool,
    },
    /// The user does not have permission to make the request.
    #[error("etcd at {endpoint} denied the {call} request from {user}: {message}")]
    Denied {
        /// The etcd endpoint.
        endpoint: String,
        /// The name of the denied RPC.
        call: &'static str,
        /// The name of the etcd user, or `the client` if no user is configured.
        user: String,
        /// The error message from etcd.
        message: String,
    },
    /// The requested revision has been compacted or does not exist yet.
    #[error(
        "etcd at {endpoint} does not have the revision needed for the {call} request: {message}"
    )]
    Revision {
        /// The etcd endpoint.
        endpoint: String,
        /// The name of the failed RPC.
        call: &'static str,
        /// The error message from etcd.
        message: String,
    },
    /// etcd is reachable, but has no leader, is overloaded or is shutting down.
    #[error("etcd at {endpoint} is temporarily unable to serve the {call} request: {message}")]
    Unavailable {
        /// The etcd endpoint.
        endpoint: String,
        /// The name of the failed RPC.
        call: &'static str,
        /// The error message from etcd.
        message: String,
    },
    /// etcd returned an error that no other variant covers.
    #[error("the {call} request to etcd at {endpoint} failed: {message} ({code:?})")]
    Rpc {
        /// The etcd endpoint.
        endpoint: String,
        /// The name of the failed RPC.
        call: &'static str,
        /// The gRPC status code.
        code: Code,
        /// The error message from etcd.
        message: String,
    },
    /// The response is malformed or violates etcd's protocol.
    #[error("etcd at {endpoint} sent an unexpected response to the {call} request: {what}")]
    InvalidReply {
        /// The etcd endpoint.
        endpoint: String,
        /// The name of the RPC.
        call: &'static str,
        /// A description of the problem with the response.
        what: String,
    },

    /// The snapshot stream ended before its trailing checksum.
    #[error(
        "the snapshot stream from etcd at {endpoint} ended after {got} of {expected} bytes{}",
        cause.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default()
    )]
    SnapshotTruncated {
        /// The etcd endpoint.
        endpoint: String,
        /// The number of bytes received.
        got: u64,
        /// The number of bytes that etcd announced, including the checksum.
        expected: u64,
        /// The error that ended the stream, or `None` if the stream closed without an error.
        cause: Option<Box<Error>>,
    },
    /// The snapshot stream is still open, but has stopped delivering data.
    #[error(
        "the snapshot stream from etcd at {endpoint} stalled after {got} of {expected} bytes: no \
         data received for {} s",
        after.as_secs_f32()
    )]
    SnapshotStalled {
        /// The etcd endpoint.
        endpoint: String,
        /// The number of bytes received.
        got: u64,
        /// The number of bytes that etcd announced, including the checksum.
        expected: u64,
        /// The stall timeout that expired.
        after: Duration,
    },
    /// The messages of the snapshot stream are inconsistent with each other.
    #[error(
        "etcd at {endpoint} sent an invalid snapshot stream (detected after {got} bytes): {what}"
    )]
    SnapshotFraming {
        /// The etcd endpoint.
        endpoint: String,
        /// The number of bytes received before the invalid message.
        got: u64,
        /// A description of the inconsistency.
        what: String,
    },

    /// The etcd binary or one of its tools was not found.
    #[error("cannot find the {tool} binary in {searched}")]
    BinaryMissing {
        /// The name of the binary: `etcd`, `etcdctl` or `etcdutl`.
        tool: &'static str,
        /// The directory that was searched, or `PATH`.
        searched: String,
    },
    /// A program could not be started, timed out, or produced unusable output.
    #[error("cannot run {program}: {reason}")]
    Run {
        /// The path of the program.
        program: PathBuf,
        /// A description of the failure.
        reason: String,
    },
    /// A locally started etcd member exited unexpectedly.
    #[error("etcd member {member} exited unexpectedly ({status}); its last log lines were:\n{log}")]
    Died {
        /// The name of the member.
        member: String,
        /// The exit status of the process.
        status: String,
        /// The last lines of the member's log.
        log: String,
    },
    /// A locally started etcd member is running, but did not become ready in time.
    #[error(
        "etcd member {member} did not become ready within {} s: {reason}; its last log lines \
         were:\n{log}",
        after.as_secs_f32()
    )]
    NotReady {
        /// The name of the member.
        member: String,
        /// The timeout that expired.
        after: Duration,
        /// The error from the last readiness check.
        reason: String,
        /// The last lines of the member's log.
        log: String,
    },
    /// Another process took a member's port after it was chosen, but before etcd could bind it.
    #[error("cannot start etcd member {member}: its port is already in use by another process")]
    PortTaken {
        /// The name of the member.
        member: String,
    },
    /// A system call failed, such as allocating a port or sending a signal.
    #[error("{action}: {source}")]
    System {
        /// A description of the failed action, such as `cannot find a free port`.
        action: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl Error {
    /// Returns `true` if the cause is this client's credentials or TLS settings, so that the error
    /// is no sign that etcd is down.
    #[must_use]
    pub const fn is_access_problem(&self) -> bool {
        match self {
            // These faults are etcd's own, or also occur while it exits.
            Self::Tls { fault, .. } => {
                !matches!(fault, TlsFault::ServerExpired | TlsFault::NotTls | TlsFault::Other)
            }
            _ => matches!(
                self,
                Self::Unauthenticated { .. } | Self::Denied { .. } | Self::File { .. }
            ),
        }
    }

    /// Returns `true` if the member does not serve this request because it is a learner.
    #[must_use]
    pub fn is_learner_refusal(&self) -> bool {
        matches!(self, Self::Unavailable { message, .. } if message.contains(LEARNER_REFUSAL))
    }

    /// Returns `true` if the cluster admits no further learner.
    #[must_use]
    pub fn is_learner_limit(&self) -> bool {
        matches!(self, Self::Rpc { message, .. } if message.contains("too many learner members"))
    }

    /// Returns `true` if a new authentication token may fix this error.
    pub(crate) const fn is_stale_auth_token(&self) -> bool {
        matches!(self, Self::Unauthenticated { stale_token: true, .. })
    }

    /// Returns `true` if a new authentication token may fix this error on a stream. For a watch,
    /// etcd before 3.6 reports a stale token as "permission denied".
    pub(crate) const fn may_need_fresh_token(&self) -> bool {
        self.is_stale_auth_token() || matches!(self, Self::Denied { .. })
    }

    /// Returns `true` if etcd responded, but could not authenticate or authorize the user.
    #[must_use]
    pub const fn is_auth_error(&self) -> bool {
        matches!(self, Self::Unauthenticated { .. } | Self::Denied { .. })
    }

    /// Returns whether a write that failed with this error certainly changed nothing.
    ///
    /// A write may have been applied despite a timeout or a lost connection, and despite "database
    /// space exceeded": etcd applies the write that crosses its quota before it reports the error.
    #[must_use]
    pub fn is_rejection(&self) -> bool {
        match self {
            Self::Rpc { code: Code::InvalidArgument, .. } => true,
            Self::Rpc { code: Code::ResourceExhausted, message, .. } => {
                message.contains("message larger than max")
            }
            _ => self.is_auth_error(),
        }
    }

    /// Returns `true` if a request may have exceeded etcd's limits, or its response the client's.
    #[must_use]
    pub const fn is_too_large(&self) -> bool {
        use Code::{InvalidArgument, OutOfRange, ResourceExhausted};
        matches!(self, Self::Rpc { code: InvalidArgument | OutOfRange | ResourceExhausted, .. })
    }
}

// Statements of what is safe after an error, shared by several diagnoses.

const NO_REQUESTS_SENT_NOTE: &str = "No requests were sent to etcd.";
const NO_DATA_MODIFIED_NOTE: &str = "No data in etcd was modified.";
const DATA_DIRS_KEPT_NOTE: &str =
    "The data directories were left in place, and no other etcd instance was affected.";
const WRITE_UNCERTAIN_NOTE: &str = "The request may have been applied despite this error.";

// Advice on what to do next, for each kind of error.

/// The text with which a learner refuses a request.
pub(crate) const LEARNER_REFUSAL: &str = "rpc not supported for learner";

const CHECK_DISCOVERY_ADVICE: &str =
    "Check --discovery-srv and the domain's SRV records, or pass --endpoints instead.";
const CHECK_ADDRESS_ADVICE: &str = "Check that etcd is running and that the host and port are \
     correct (clients use port 2379, not 2380).";
const CHECK_CONNECTION_ADVICE: &str = "Retry the command. If the error persists, check the \
     endpoint's scheme (http:// or https://), find out whether etcd requires a client certificate, \
     and look for errors in etcd's log.";
const CHECK_LEADER_ADVICE: &str = "Check that etcd has a leader and is not overloaded, then retry.";
const PASS_CREDENTIALS_ADVICE: &str =
    "Pass --user and --password for an etcd user that has the root role.";
const GRANT_ROOT_ROLE_ADVICE: &str = "Use an etcd user that has the root role, because etcd \
     requires this role for snapshot and hash requests. To grant the role, run `etcdctl user \
     grant-role NAME root`.";
const INSTALL_ETCD_ADVICE: &str = "Install etcd, or specify the directory that contains its \
     binaries with --etcd-bin-dir. For the supervisor, set node.etcd_bin_dir instead.";
const CHECK_ETCD_LOG_ADVICE: &str = "Check etcd's log for details.";
const CHECK_LOG_ABOVE_ADVICE: &str = "Check the log lines above for the cause.";
const RETRY_SNAPSHOT_ADVICE: &str =
    "Retry, or connect to another etcd member. Check etcd's log for the cause.";
const CHECK_PROXY_ADVICE: &str = "Try another etcd member, and check whether a proxy in front of \
     etcd is altering the snapshot stream.";

/// The RPCs that modify keys, leases or the membership.
const MUTATING_RPC_NAMES: [&str; 9] = [
    "Put",
    "DeleteRange",
    "Txn",
    "Compact",
    "LeaseGrant",
    "MemberAdd",
    "MemberRemove",
    "MemberPromote",
    "MemberUpdate",
];

impl Error {
    /// Returns whether this is the failure of a write that etcd may still have applied.
    fn is_write_outcome_unknown(&self) -> bool {
        match self {
            Self::Lost { call, .. }
            | Self::Timeout { call, .. }
            | Self::Unavailable { call, .. }
            | Self::Rpc { call, .. }
            | Self::InvalidReply { call, .. } => {
                MUTATING_RPC_NAMES.contains(call) && !self.is_rejection()
            }
            _ => false,
        }
    }
}

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        let diagnosis = match self {
            Self::Config { .. } => Diagnosis::permanent(
                ExitCode::Usage,
                NO_REQUESTS_SENT_NOTE,
                "Correct the flag or setting.",
            ),
            Self::File { .. } => {
                permanent_diagnosis("Check that the path points to a readable PEM file.")
                    .with_safe(NO_REQUESTS_SENT_NOTE)
            }
            Self::Discovery { .. } => transient_diagnosis(CHECK_DISCOVERY_ADVICE),
            Self::Connect { .. } => transient_diagnosis(CHECK_ADDRESS_ADVICE),
            Self::Tls { fault, .. } => permanent_diagnosis(fault.full_advice()),
            // When etcd closes the connection, the reason that it sends is often lost.
            Self::Lost { call: "Watch", .. } => transient_diagnosis(keepalive_advice()),
            Self::Lost { .. } => transient_diagnosis(CHECK_CONNECTION_ADVICE),
            // A snapshot request times out if the member is not responding to any requests.
            Self::Timeout { call: "Snapshot", .. } => {
                transient_diagnosis(unresponsive_member_advice())
            }
            Self::Timeout { .. } | Self::Unavailable { .. } => {
                transient_diagnosis(CHECK_LEADER_ADVICE)
            }
            Self::Unauthenticated { .. } => permanent_diagnosis(PASS_CREDENTIALS_ADVICE),
            Self::Denied { .. } => permanent_diagnosis(GRANT_ROOT_ROLE_ADVICE),
            Self::Revision { .. } => permanent_diagnosis(
                "Use a revision between the last compaction and the current revision.",
            ),
            Self::Rpc {
                code: Code::Unknown | Code::Internal | Code::Aborted | Code::ResourceExhausted,
                ..
            } => transient_diagnosis(CHECK_ETCD_LOG_ADVICE),
            Self::Rpc { .. } | Self::InvalidReply { .. } => {
                permanent_diagnosis(CHECK_ETCD_LOG_ADVICE)
            }
            Self::SnapshotTruncated { .. } | Self::SnapshotStalled { .. } => {
                transient_diagnosis(RETRY_SNAPSHOT_ADVICE)
            }
            Self::SnapshotFraming { .. } => transient_diagnosis(CHECK_PROXY_ADVICE),
            Self::BinaryMissing { .. } => {
                permanent_diagnosis(INSTALL_ETCD_ADVICE).with_safe(DATA_DIRS_KEPT_NOTE)
            }
            Self::Run { .. } => permanent_diagnosis(
                "Check that the program is executable and was built for this platform.",
            )
            .with_safe(DATA_DIRS_KEPT_NOTE),
            Self::Died { .. } => {
                permanent_diagnosis(CHECK_LOG_ABOVE_ADVICE).with_safe(DATA_DIRS_KEPT_NOTE)
            }
            Self::NotReady { .. } => {
                transient_diagnosis(CHECK_LOG_ABOVE_ADVICE).with_safe(DATA_DIRS_KEPT_NOTE)
            }
            Self::PortTaken { .. } | Self::System { .. } => {
                transient_diagnosis("Retry the command.").with_safe(DATA_DIRS_KEPT_NOTE)
            }
        };

        if self.is_write_outcome_unknown() {
            diagnosis.with_safe(WRITE_UNCERTAIN_NOTE)
        } else {
            diagnosis
        }
    }
}

fn keepalive_advice() -> Message {
    message![
        "Wait for the watch to reconnect. If it disconnects every few seconds, etcd is rejecting \
         the keepalive pings as too frequent. In that case, set ",
        Message::code("etcd.keepalive_time"),
        " higher than etcd's --grpc-keepalive-min-time."
    ]
}

fn unresponsive_member_advice() -> Message {
    message![
        "Check the health of this member, or try another member. A member that was restarted \
         without quorum does not respond to requests. If the other members are lost, stop this \
         member and back up its database with ",
        Subcommand::SnapshotImport.args(["DATA-DIR/member/snap/db"]),
        "."
    ]
}

// TLS errors.

/// The reason that a TLS connection could not be established.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsFault {
    /// The server's certificate is not signed by a trusted CA.
    UnknownIssuer,
    /// The server's certificate has expired.
    ServerExpired,
    /// The server's certificate is not valid yet, or the local clock is wrong.
    ServerNotYetValid,
    /// The server's certificate is not valid for the requested host name.
    NameMismatch,
    /// The key of the server's certificate is too short.
    ShortKey,
    /// The server requires a client certificate, but none was presented.
    ClientCertificateMissing,
    /// The server rejected the client certificate, for example because it has expired or its CA is
    /// not trusted.
    ClientCertificateRefused,
    /// The server does not use TLS, or closed the connection during the handshake.
    NotTls,
    /// The local certificate, private key or CA file cannot be used.
    OwnFiles,
    /// Any other failure. [`Error::Tls`] includes the TLS library's message.
    Other,
}

impl fmt::Display for TlsFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UnknownIssuer => "the server certificate is not signed by a trusted CA",
            Self::ServerExpired => "the server certificate has expired",
            Self::ServerNotYetValid => "the server certificate is not yet valid",
            Self::NameMismatch => "the server certificate is not valid for this host name",
            Self::ShortKey => "the server certificate's key is too short",
            Self::ClientCertificateMissing => {
                "the server requires a client certificate, but none was provided"
            }
            Self::ClientCertificateRefused => "the server rejected the client certificate",
            Self::NotTls => "the endpoint does not appear to use TLS",
            Self::OwnFiles => "the local certificate or key files cannot be used",
            Self::Other => "the TLS handshake failed",
        })
    }
}

impl TlsFault {
    /// Returns the advice, and explains why etcdctl may accept a certificate that etcdr rejects.
    fn full_advice(self) -> String {
        let is_rejected = matches!(
            self,
            Self::UnknownIssuer
                | Self::ServerExpired
                | Self::ServerNotYetValid
                | Self::NameMismatch
        );
        let variable = " etcdr ignores ETCDCTL_INSECURE_SKIP_TLS_VERIFY: only the flag \
                        --insecure-skip-tls-verify turns off this check, and agents always verify.";
        format!("{}{}", self.advice(), if is_rejected { variable } else { "" })
    }

    /// Returns advice on how to fix this failure.
    pub(crate) const fn advice(self) -> &'static str {
        match self {
            Self::UnknownIssuer => {
                "Pass --cacert with the CA certificate that signed etcd's server certificate, or \
                 with the server certificate itself if it is self-signed."
            }
            Self::ServerExpired => "Renew etcd's server certificate.",
            Self::ServerNotYetValid => {
                "Check that the clocks of this host and the etcd host are correct."
            }
            Self::NameMismatch => {
                "Use an endpoint whose host name or IP address is listed in the certificate's \
                 subject alternative names (SANs), or pass one of them to --tls-server-name \
                 (etcd.server_name in the configuration)."
            }
            Self::ShortKey => {
                "Reissue etcd's server certificate with an RSA key of at least 2048 bits (`openssl \
                 genrsa 2048`) or an elliptic curve key. Shorter keys are insecure, although \
                 etcdctl accepts them."
            }
            Self::ClientCertificateMissing => "Pass a client certificate with --cert and --key.",
            Self::ClientCertificateRefused => {
                "Check that the client certificate (--cert) has not expired and is signed by a CA \
                 in etcd's --trusted-ca-file."
            }
            Self::NotTls => "Check the port, and use http:// if etcd runs without TLS.",
            Self::OwnFiles => {
                "Check that --key matches --cert and that --cacert contains PEM certificates. If \
                 this host has no system CA certificates, --cacert is required."
            }
            Self::Other => {
                "Check --cacert, --cert and --key, and look for TLS errors in etcd's log."
            }
        }
    }
}

/// An error loading a certificate, private key or CA bundle.
#[derive(Debug, thiserror::Error)]
pub enum TlsFilesError {
    /// A certificate is not valid PEM.
    #[error(transparent)]
    Certificate(#[from] pem::Error),
    /// The file contains no certificate.
    #[error("the file contains no certificate")]
    NoCertificate,
    /// The private key is not valid PEM.
    #[error("cannot parse the private key: {0}")]
    Key(pem::Error),
    /// The private key is encrypted, and etcdr cannot prompt for a passphrase.
    #[error(
        "passphrase-protected private keys are not supported; create a decrypted copy with \
         `openssl pkey -in KEY -out KEY.plain`"
    )]
    Encrypted,
    /// The private key has an unsupported type or length.
    #[error(
        "unsupported private key: use an RSA key of at least 2048 bits or an elliptic curve key"
    )]
    KeyKind,
    /// No CA bundle was specified, and the system has no CA certificates.
    #[error("no system CA certificates were found and --cacert is not set")]
    NoAuthority,
    /// The system's CA certificates could not be read in time.
    #[error("cannot read the system's CA certificates: {0}")]
    SystemCas(io::Error),
    /// The task that loads the system's CA certificates failed.
    #[error(transparent)]
    NotRead(#[from] JoinError),
    /// A verifier for the peer's certificate cannot be built, for example because there is no
    /// usable CA certificate.
    #[error(transparent)]
    Authorities(#[from] VerifierBuilderError),
    /// rustls rejected a CA, certificate or key, or the key does not match the certificate.
    #[error(transparent)]
    Library(#[from] rustls::Error),
}

fn permanent_diagnosis(next: impl Into<Message>) -> Diagnosis {
    Diagnosis::permanent(ExitCode::Failed, NO_DATA_MODIFIED_NOTE, next)
}

fn transient_diagnosis(next: impl Into<Message>) -> Diagnosis {
    Diagnosis::transient(ExitCode::Failed, NO_DATA_MODIFIED_NOTE, next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_timed_out_is_not_reported_as_safe() {
        for (call, safe) in [("Txn", WRITE_UNCERTAIN_NOTE), ("Range", NO_DATA_MODIFIED_NOTE)] {
            let error = Error::Timeout { endpoint: String::new(), call, after: Duration::ZERO };
            assert_eq!(error.diagnosis().safe, safe);
        }
    }

    #[test]
    fn only_a_write_that_cannot_have_been_applied_is_a_rejection() {
        let endpoint = String::new;
        let call = "Txn";
        let rpc = |code, message: &str| Error::Rpc {
            endpoint: endpoint(),
            call,
            code,
            message: message.to_owned(),
        };
        let user = String::new();
        let message = String::new;

        for (error, is_rejection) in [
            (rpc(Code::InvalidArgument, "etcdserver: request is too large"), true),
            (
                rpc(Code::ResourceExhausted, "grpc: received message larger than max (9 vs. 8)"),
                true,
            ),
            (Error::Denied { endpoint: endpoint(), call, user, message: message() }, true),
            (rpc(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"), false),
            (rpc(Code::Unknown, "context deadline exceeded"), false),
            (Error::Unavailable { endpoint: endpoint(), call, message: message() }, false),
            (Error::Timeout { endpoint: endpoint(), call, after: Duration::ZERO }, false),
            (Error::Lost { endpoint: endpoint(), call, reason: message() }, false),
        ] {
            assert_eq!(error.is_rejection(), is_rejection, "{error}");
        }
    }
}
