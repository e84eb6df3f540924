//! The admin API's error type, and its conversion to and from a gRPC status.

use std::io;
use std::path::PathBuf;

use etcdr_schemas::diagnose::describe_error;
use etcdr_schemas::pb::admin as pb;
use etcdr_schemas::{Diagnose, Diagnosis, ExitCode, Message, Subcommand, message};
use prost::Message as _;
use tonic::{Code, Status};

/// An error in serving or calling the admin API.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The agent address is invalid.
    #[error("invalid agent address {address:?}: {reason}")]
    Address {
        /// The address as it was specified.
        address: String,
        /// The reason why the address is invalid.
        reason: String,
    },
    /// No agent is listening on the Unix socket.
    #[error("no agent is listening on {}", path.display())]
    NotRunning {
        /// The path of the socket.
        path: PathBuf,
    },
    /// The user does not have permission to open the Unix socket.
    #[error("cannot open the agent socket {}: permission denied", path.display())]
    NotAllowed {
        /// The path of the socket.
        path: PathBuf,
    },
    /// Another agent is already listening on the Unix socket.
    #[error("another agent is already listening on {}", path.display())]
    InUse {
        /// The path of the socket.
        path: PathBuf,
    },
    /// A TLS file cannot be read, or the Unix socket cannot be created or opened.
    #[error("cannot use {}: {source}", path.display())]
    File {
        /// The path of the file or socket.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The admin API cannot be served.
    #[error("cannot serve the admin API on {address}: {reason}")]
    Listen {
        /// The listen address.
        address: String,
        /// A description of the underlying error.
        reason: String,
    },
    /// A connection to the agent could not be established.
    #[error("cannot connect to the agent at {address}: {reason}")]
    Unreachable {
        /// The address of the agent.
        address: String,
        /// A description of the underlying error.
        reason: String,
    },
    /// The connection failed or timed out before the agent responded.
    #[error("the agent at {address} did not respond: {reason}")]
    Lost {
        /// The address of the agent.
        address: String,
        /// A description of the underlying error.
        reason: String,
    },
    /// The agent sent an unexpected or invalid response.
    #[error("unexpected response from the agent at {address}: {reason}")]
    Answer {
        /// The address of the agent.
        address: String,
        /// A description of the problem with the response.
        reason: String,
    },
    /// The agent received the request, but rejected it or failed to execute it.
    #[error("{message}")]
    Refused {
        /// The agent's error message.
        message: String,
        /// A description of the data that the failure did not affect.
        safe: String,
        /// Advice on what to do next.
        next: Message,
        /// The exit code that the command should return.
        exit_code: ExitCode,
    },
}

const NO_REQUEST_SENT_NOTE: &str = "No request was sent to the agent.";
const MAY_BE_IN_PROGRESS_NOTE: &str = "The agent may still be processing the request.";

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        use ExitCode::{Failed, Usage};
        let permanent =
            |code, next: &'static str| Diagnosis::permanent(code, NO_REQUEST_SENT_NOTE, next);
        let transient =
            |next: &'static str| Diagnosis::transient(Failed, NO_REQUEST_SENT_NOTE, next);
        match self {
            Self::Address { .. } => permanent(
                Usage,
                "Use an address such as unix:///path/to/agent.sock or https://HOST:PORT. An \
                 https:// address also requires --agent-cacert, --agent-cert and --agent-key.",
            ),
            Self::NotRunning { .. } => Diagnosis::transient(
                Failed,
                NO_REQUEST_SENT_NOTE,
                message![
                    "Start the agent with ",
                    Subcommand::Agent.args(["--config", "FILE"]),
                    ". If the agent is already running, specify its socket with --agent or \
                     ETCDR_AGENT. The socket is set by agent.admin.listen in the agent's \
                     configuration."
                ],
            ),
            Self::NotAllowed { .. } => {
                permanent(Failed, "Run the command as the agent's user or as root.")
            }
            Self::InUse { .. } => transient(
                "Stop the other agent, or set agent.admin.listen to a different address for this \
                 agent.",
            ),
            Self::File { source, .. } => {
                transient("Check that the path exists and that this user can access it.")
                    .caused_by(source)
            }
            Self::Listen { .. } => transient(
                "Check agent.admin in the configuration. To listen on TCP, you must set cacert, \
                 cert and key.",
            ),
            Self::Unreachable { .. } => transient(
                "Check the address and port. Also check that the client certificate is signed by \
                 the CA that the agent trusts (agent.admin.cacert).",
            ),
            Self::Lost { .. } => {
                transient("Check the agent's log, then retry.").with_safe(MAY_BE_IN_PROGRESS_NOTE)
            }
            Self::Answer { .. } => permanent(Failed, "Use the same etcdr version as the agent.")
                .with_safe(MAY_BE_IN_PROGRESS_NOTE),
            Self::Refused { safe, next, exit_code, .. } => {
                Diagnosis::transient(*exit_code, safe.clone(), next.clone())
            }
        }
    }
}

/// Converts an error to a gRPC status, with its diagnosis in the status details.
pub(super) fn to_grpc_status(error: &dyn Diagnose) -> Status {
    let Diagnosis { permanent, code, safe, next } = error.diagnosis();
    let (next, next_parts) = next.to_fields();
    let failure = pb::Failure {
        safe: safe.into_owned(),
        next,
        exit_code: code as u32,
        next_parts_json: serde_json::to_string(&next_parts).unwrap_or_default(),
    };

    let code = if permanent { Code::FailedPrecondition } else { Code::Unavailable };
    Status::with_details(code, describe_error(error), failure.encode_to_vec().into())
}

/// Converts a gRPC status from the agent at `address` to an error.
pub(super) fn from_grpc_status(address: &str, status: &Status) -> Error {
    let address = address.to_owned();
    let message: String = status.message().chars().filter(|c| !c.is_control()).take(1000).collect();

    match pb::Failure::decode(status.details()) {
        Ok(failure) if !failure.next.is_empty() => {
            let exit_code = ExitCode::from_failure_code(failure.exit_code);
            // The text is complete, so parts that are empty or of an unknown kind lose nothing.
            let parts: Vec<_> = serde_json::from_str(&failure.next_parts_json).unwrap_or_default();
            let next = Message::from_fields(&failure.next, &parts);
            Error::Refused { message, safe: failure.safe, next, exit_code }
        }
        _ => match status.code() {
            Code::Unimplemented if message.is_empty() => {
                let reason = "the agent does not support this call".to_owned();
                Error::Answer { address, reason }
            }
            Code::Unimplemented | Code::Internal | Code::InvalidArgument => {
                Error::Answer { address, reason: message }
            }
            _ => Error::Lost { address, reason: failure_reason(status, message) },
        },
    }
}

/// Returns the underlying cause of `status`, or `message` if it has none.
fn failure_reason(status: &Status, message: String) -> String {
    match std::error::Error::source(status) {
        Some(cause) => describe_error(cause),
        None => message,
    }
}
