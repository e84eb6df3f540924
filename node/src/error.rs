//! What can go wrong with a node: its connection, its answers, its snapshot stream, its process.

use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, io};

use etcdr_schemas::{Diagnose, Diagnosis, ExitCode, Message, Subcommand, message};
use rustls::client::VerifierBuilderError;
use rustls::pki_types::pem;
use tokio::task::JoinError;
use tonic::Code;

/// Everything that this crate can fail with.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Options that cannot be used, or contradict each other.
    #[error("{what}")]
    Config {
        /// What is wrong with them.
        what: String,
    },
    /// A file that the options name cannot be read.
    #[error("cannot read {path}: {source}")]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },

    /// DNS discovery found no endpoint.
    #[error("cannot discover the etcd endpoints of {domain}: {reason}")]
    Discovery {
        /// The domain.
        domain: String,
        /// The failure of each lookup.
        reason: String,
    },
    /// No connection.
    #[error("cannot connect to etcd at {endpoint}: {reason}")]
    Connect {
        /// The endpoint.
        endpoint: String,
        /// The innermost causes.
        reason: String,
    },
    /// A connection, but no TLS.
    #[error("no TLS connection to etcd at {endpoint}: {fault} ({detail})")]
    Tls {
        /// The endpoint.
        endpoint: String,
        /// The cause, as far as it is known.
        fault: TlsFault,
        /// The TLS library's words.
        detail: String,
    },
    /// The connection broke during a call.
    #[error("the connection to etcd at {endpoint} broke during {call}: {reason}")]
    Lost {
        /// The endpoint.
        endpoint: String,
        /// The call.
        call: &'static str,
        /// The innermost causes.
        reason: String,
    },
    /// No answer in time.
    #[error("etcd at {endpoint} did not answer {call} within {} s", after.as_secs_f32())]
    Timeout {
        /// The endpoint.
        endpoint: String,
        /// The call, or `connect`.
        call: &'static str,
        /// The time limit.
        after: Duration,
    },

    /// etcd does not know who we are.
    #[error("etcd at {endpoint} did not accept the user for {call}: {message}")]
    Unauthenticated {
        /// The endpoint.
        endpoint: String,
        /// The call.
        call: &'static str,
        /// etcd's words.
        message: String,
        /// Whether a token was refused, which a fresh one may cure.
        stale_token: bool,
    },
    /// etcd knows who we are, and that is not enough.
    #[error("etcd at {endpoint} refused {call} to {user}: {message}")]
    Denied {
        /// The endpoint.
        endpoint: String,
        /// The call.
        call: &'static str,
        /// Who asked.
        user: String,
        /// etcd's words.
        message: String,
    },
    /// The revision is older than the last compaction, or newer than the store.
    #[error("etcd at {endpoint} does not have the revision that {call} asked for: {message}")]
    Revision {
        /// The endpoint.
        endpoint: String,
        /// The call.
        call: &'static str,
        /// etcd's words.
        message: String,
    },
    /// etcd is there and cannot answer now: no leader, too busy, stopping.
    #[error("etcd at {endpoint} cannot answer {call} now: {message}")]
    Unavailable {
        /// The endpoint.
        endpoint: String,
        /// The call.
        call: &'static str,
        /// etcd's words.
        message: String,
    },
    /// Any other answer that is an error.
    #[error("etcd at {endpoint} failed {call}: {message} ({code:?})")]
    Rpc {
        /// The endpoint.
        endpoint: String,
        /// The call.
        call: &'static str,
        /// gRPC's code.
        code: Code,
        /// etcd's words.
        message: String,
    },
    /// An answer that etcd never gives.
    #[error("etcd at {endpoint} answered {call} with nonsense: {what}")]
    InvalidReply {
        /// The endpoint.
        endpoint: String,
        /// The call.
        call: &'static str,
        /// What is wrong with it.
        what: String,
    },

    /// The snapshot stream ended before the digest.
    #[error(
        "the snapshot stream of etcd at {endpoint} ended after {got} of {expected} bytes{}",
        cause.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default()
    )]
    SnapshotTruncated {
        /// The endpoint.
        endpoint: String,
        /// Bytes that came.
        got: u64,
        /// Bytes that etcd announced, digest included.
        expected: u64,
        /// Why, when it did not just end.
        cause: Option<Box<Error>>,
    },
    /// The snapshot stream stays open and brings nothing.
    #[error(
        "the snapshot stream of etcd at {endpoint} brought nothing for {} s, \
         after {got} of {expected} bytes",
        after.as_secs_f32()
    )]
    SnapshotStalled {
        /// The endpoint.
        endpoint: String,
        /// Bytes that came.
        got: u64,
        /// Bytes that etcd announced, digest included.
        expected: u64,
        /// How long was waited.
        after: Duration,
    },
    /// The snapshot stream contradicts itself.
    #[error("the snapshot stream of etcd at {endpoint} is out of step after {got} bytes: {what}")]
    SnapshotFraming {
        /// The endpoint.
        endpoint: String,
        /// Bytes that came before.
        got: u64,
        /// What does not fit.
        what: String,
    },

    /// There is no etcd to run.
    #[error("there is no {tool} in {searched}")]
    BinaryMissing {
        /// `etcd`, `etcdctl` or `etcdutl`.
        tool: &'static str,
        /// Where it was looked for.
        searched: String,
    },
    /// A program that does not start, or does not do what was asked of it.
    #[error("cannot run {program}: {reason}")]
    Run {
        /// The program.
        program: PathBuf,
        /// Why.
        reason: String,
    },
    /// Our etcd ended by itself.
    #[error("etcd member {member} ended by itself ({status}); its last lines:\n{log}")]
    Died {
        /// Name of the member.
        member: String,
        /// How it ended.
        status: String,
        /// The end of its log.
        log: String,
    },
    /// Our etcd runs and does not serve.
    #[error(
        "etcd member {member} does not serve after {} s: {reason}; its last lines:\n{log}",
        after.as_secs_f32()
    )]
    NotReady {
        /// Name of the member.
        member: String,
        /// How long was waited.
        after: Duration,
        /// What was missing.
        reason: String,
        /// The end of its log.
        log: String,
    },
    /// A port was taken by another process between being found free and being used.
    #[error("etcd member {member} could not listen: a port that was free has been taken meanwhile")]
    PortTaken {
        /// Name of the member.
        member: String,
    },
    /// The operating system gives no port, or refuses a signal.
    #[error("{action}: {source}")]
    System {
        /// What was tried.
        action: &'static str,
        /// The cause.
        source: io::Error,
    },
}

impl Error {
    /// Whether a fresh token may cure it.
    pub(crate) const fn is_stale_token(&self) -> bool {
        matches!(self, Self::Unauthenticated { stale_token: true, .. })
    }

    /// The same for a stream: of a watch, etcd before 3.6 says "permission denied" also where it
    /// does not know the token.
    pub(crate) const fn may_need_fresh_token(&self) -> bool {
        self.is_stale_token() || matches!(self, Self::Denied { .. })
    }

    /// Whether this is about who asks: etcd answered and would serve someone else.
    #[must_use]
    pub const fn is_about_identity(&self) -> bool {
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
            _ => self.is_about_identity(),
        }
    }
}

/// What is safe, in the words that several errors share.
const NOT_ASKED: &str = "nothing was asked of etcd";
const ONLY_READ: &str = "etcd was only read from, and goes on as before";
const DIRECTORIES_KEPT: &str = "the data directories were left in place; no other etcd was touched";

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        use ExitCode::Usage;

        match self {
            Self::Config { .. } => Diagnosis::permanent(Usage, NOT_ASKED, "correct the option"),
            Self::File { .. } => {
                permanent("check the path and its permissions").with_safe(NOT_ASKED)
            }
            Self::Discovery { .. } => {
                transient("check --discovery-srv and the domain's SRV records, or use --endpoints")
            }
            Self::Connect { .. } => transient(
                "check that etcd runs, the host, and the port (2379 for clients, not 2380)",
            ),
            Self::Tls { fault, .. } => permanent(fault.next()),
            // The reason that etcd gives is often lost with the connection.
            Self::Lost { call: "Watch", .. } => transient(message![
                "etcd is watched again; if that breaks every few seconds, this member allows fewer \
                 pings: set ",
                Message::code("etcd.keepalive_time"),
                " above its --grpc-keepalive-min-time"
            ]),
            Self::Lost { .. } => transient(
                "try again; if it repeats, check http:// against https://, whether etcd demands a \
                 client certificate, and etcd's log",
            ),
            // That of a member that has answered nothing else.
            Self::Timeout { call: "Snapshot", .. } => transient(message![
                "look at that member, and try another one; where the others are gone, a member \
                 that was started again answers nobody: stop it, and save its file with ",
                Subcommand::SnapshotImport.args(["DATA-DIR/member/snap/db"])
            ]),
            Self::Timeout { .. } | Self::Unavailable { .. } => {
                transient("check that etcd has a leader and is not overloaded, then try again")
            }
            Self::Unauthenticated { .. } => permanent(
                "give the name and password of a user with the root role (--user, --password)",
            ),
            Self::Denied { .. } => permanent(
                "use a user with the root role: etcd gives snapshots and hashes to \
                 no other (etcdctl user grant-role NAME root)",
            ),
            Self::Revision { .. } => permanent("ask for a newer revision"),
            Self::Rpc {
                code: Code::Unknown | Code::Internal | Code::Aborted | Code::ResourceExhausted,
                ..
            } => transient("see etcd's log"),
            Self::Rpc { .. } | Self::InvalidReply { .. } => permanent("see etcd's log"),
            Self::SnapshotTruncated { .. } | Self::SnapshotStalled { .. } => {
                transient("try again, or at another member; etcd's log may say why")
            }
            Self::SnapshotFraming { .. } => {
                transient("try another member; is there a proxy between here and etcd?")
            }
            Self::BinaryMissing { .. } => {
                permanent("install etcd, or name the directory that holds it")
                    .with_safe(DIRECTORIES_KEPT)
            }
            Self::Run { .. } => {
                permanent("check that the program runs on this machine").with_safe(DIRECTORIES_KEPT)
            }
            Self::Died { .. } => {
                permanent("read the lines of its log above").with_safe(DIRECTORIES_KEPT)
            }
            Self::NotReady { .. } => {
                transient("read the lines of its log above").with_safe(DIRECTORIES_KEPT)
            }
            Self::PortTaken { .. } | Self::System { .. } => {
                transient("try again").with_safe(DIRECTORIES_KEPT)
            }
        }
    }
}

// Why a TLS connection could not be made.

/// Why a TLS connection could not be made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TlsFault {
    /// None of the authorities that we trust signed the server's certificate.
    UnknownIssuer,
    /// The server's certificate has expired.
    ServerExpired,
    /// The server's certificate is not valid yet, or the clock here is wrong.
    ServerNotYetValid,
    /// The server's certificate does not name the host that was asked for.
    NameMismatch,
    /// The key of the server's certificate is too short.
    ShortKey,
    /// The server wants a client certificate and got none.
    ClientCertificateMissing,
    /// The server refused the client certificate: expired, or of an authority it does not trust.
    ClientCertificateRefused,
    /// What answers there does not speak TLS, or hangs up on it.
    NotTls,
    /// The certificate, the key or the authority given here cannot be used.
    OwnFiles,
    /// Anything else; the detail says it in the TLS library's words.
    Other,
}

impl fmt::Display for TlsFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UnknownIssuer => "its certificate is not signed by an authority trusted here",
            Self::ServerExpired => "its certificate has expired",
            Self::ServerNotYetValid => "its certificate is not valid yet",
            Self::NameMismatch => "its certificate does not name this host",
            Self::ShortKey => "the key of its certificate is too short",
            Self::ClientCertificateMissing => "it demands a client certificate and none was given",
            Self::ClientCertificateRefused => "it refused the client certificate",
            Self::NotTls => "what answers there does not speak TLS",
            Self::OwnFiles => "the certificates given here cannot be used",
            Self::Other => "the TLS handshake failed",
        })
    }
}

impl TlsFault {
    /// What to do about it.
    pub(crate) const fn next(self) -> &'static str {
        match self {
            Self::UnknownIssuer => {
                "give the authority that signed etcd's certificate with --cacert"
            }
            Self::ServerExpired => "renew etcd's server certificate",
            Self::ServerNotYetValid => "compare the clocks of this machine and of etcd's",
            Self::NameMismatch => {
                "use an endpoint whose host is among the certificate's subject alternative names"
            }
            Self::ShortKey => {
                "make etcd's certificate anew, with an RSA key of 2048 bits or more (`openssl \
                 genrsa 2048`) or an elliptic one; etcdctl takes shorter ones, and they can be \
                 broken"
            }
            Self::ClientCertificateMissing => "give a client certificate with --cert and --key",
            Self::ClientCertificateRefused => {
                "check that --cert has not expired and that etcd's --trusted-ca-file signed it"
            }
            Self::NotTls => "use http:// if etcd runs without TLS; check the port",
            Self::OwnFiles => {
                "check that --key belongs to --cert, and that --cacert holds certificates \
                 (where this machine trusts none, give one)"
            }
            Self::Other => "check --cacert, --cert and --key, and etcd's log",
        }
    }
}

// Why certificates and keys that were given cannot be used.

/// Why certificates and keys that were given cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsFilesError {
    /// A certificate is not PEM.
    #[error(transparent)]
    Certificate(#[from] pem::Error),
    /// No certificate at all.
    #[error("the file holds no certificate")]
    NoCertificate,
    /// The private key is not PEM.
    #[error("the key: {0}")]
    Key(pem::Error),
    /// The private key is encrypted: nobody is there to type a passphrase.
    #[error(
        "the key is encrypted with a passphrase, which cannot be given; write a copy without: \
         openssl pkey -in KEY -out KEY.plain"
    )]
    Encrypted,
    /// The private key is of a kind or length that TLS does not use here.
    #[error("the key cannot be used: RSA keys have 2048 bits or more here, others are elliptic")]
    KeyKind,
    /// Nothing says which authorities are to be trusted.
    #[error("this machine trusts no authority and no --cacert is given")]
    NoAuthority,
    /// The authorities of this machine were not read.
    #[error(transparent)]
    NotRead(#[from] JoinError),
    /// There is no authority to check the other side's certificate with.
    #[error(transparent)]
    Authorities(#[from] VerifierBuilderError),
    /// An authority, a certificate or a key cannot be used, or the last two are no pair.
    #[error(transparent)]
    Library(#[from] rustls::Error),
}

fn permanent(next: impl Into<Message>) -> Diagnosis {
    Diagnosis::permanent(ExitCode::Failed, ONLY_READ, next)
}

fn transient(next: impl Into<Message>) -> Diagnosis {
    Diagnosis::transient(ExitCode::Failed, ONLY_READ, next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_write_that_cannot_have_been_applied_is_a_rejection() {
        let (endpoint, call) = (String::new, "Txn");
        let rpc = |code, message: &str| Error::Rpc {
            endpoint: endpoint(),
            call,
            code,
            message: message.to_owned(),
        };
        let (user, message) = (String::new(), String::new);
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
