//! Classifies storage backend errors, and provides a description and advice for each class.

use std::error::Error as StdError;
use std::io;
use std::time::Duration;

use StoreFault::*;
use etcdr_schemas::{Message, Subcommand, message};

use super::response::StoreErrorResponse;

/// The cause of a storage backend error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreFault {
    /// The object does not exist.
    Missing,
    /// The bucket or container does not exist.
    NoBucket,
    /// The credentials are valid but lack permission for the operation.
    Denied,
    /// The file system denies the operation to this user, or to all users.
    NotPermitted,
    /// The credentials are invalid.
    Credentials,
    /// The credentials have expired.
    Expired,
    /// No credentials were found.
    NoCredentials,
    /// The clock skew between this host and the backend is too large.
    Clock,
    /// The bucket is in another region, or the endpoint belongs to another region.
    Region,
    /// The object is in an archive storage class and must be restored before it can be read.
    Archived,
    /// The object is protected by the backend's retention period or legal hold.
    Locked,
    /// The object already exists.
    Exists,
    /// The backend acknowledged an operation but did not apply it: written data does not read back,
    /// or a deleted object still exists.
    NotAsWritten,
    /// An object listing repeats itself or never ends.
    Endless,
    /// Another request for the same object is in progress.
    Conflict,
    /// The backend is throttling requests.
    Slow,
    /// The disk is full, or a quota is exceeded.
    Full,
    /// The file system is mounted read-only.
    ReadOnly,
    /// The file system does not support hard links.
    NoLinks,
    /// The path is too long, or has a file in place of a directory or the reverse.
    BadPath,
    /// A file handle on a network file system is stale.
    Stale,
    /// The disk reported an I/O error.
    Disk,
    /// The backend does not support the operation.
    Unsupported,
    /// The backend requires a checksum, or rejects the checksum that was sent.
    Checksum,
    /// The backend's server-side encryption key is unusable.
    Encryption,
    /// The backend's TLS certificate is not trusted.
    Certificate,
    /// The backend presented a CA certificate as its TLS server certificate.
    AuthorityAsServer,
    /// The backend rejected the request as invalid.
    Refused,
    /// The connection failed, or the host name could not be resolved.
    Unreachable,
    /// The request timed out.
    Unanswered,
    /// The backend is overloaded, dropped the connection or had an internal error. A retry may
    /// succeed.
    Unavailable,
    /// An identity service refused to issue credentials, so the backend received no request.
    IdentityRefused,
    /// An identity service failed to issue credentials, but a retry may succeed.
    IdentityUnavailable,
    /// A page of an object listing is marked as truncated, but has no continuation token.
    TruncatedListing,
}

/// A failure to get credentials, with its cause.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct IdentityFailure(#[source] pub(crate) object_store::Error);

/// A request that exceeded one of etcdr's own timeouts.
#[derive(Debug, thiserror::Error)]
#[error("no response within {} s", .0.as_secs())]
pub(crate) struct RequestTimeout(pub(crate) Duration);

/// A change to a local repository, at the given path, that has disappeared since it was opened.
#[derive(Debug, thiserror::Error)]
#[error("the directory was moved, deleted or unmounted while it was in use")]
pub(crate) struct RepositoryGone(pub(crate) std::path::PathBuf);

/// The path at which the S3 client requests an instance metadata token if no credentials are set.
const IMDS_TOKEN_PATH: &str = "/latest/api/token";

impl StoreFault {
    /// Returns `true` if the fault is transient, so that a retry may succeed.
    #[must_use]
    pub const fn is_transient(self) -> bool {
        self.info().is_transient
    }

    /// Returns `true` if the backend is working but prevents the object from being deleted or
    /// changed.
    #[must_use]
    pub const fn is_protected(self) -> bool {
        matches!(self, Self::Exists | Self::Locked) || self.is_denied()
    }

    /// Returns `true` if the backend is working but this user lacks permission.
    #[must_use]
    pub const fn is_denied(self) -> bool {
        matches!(self, Self::Denied | Self::NotPermitted)
    }

    /// Returns `true` if the fault may affect a single file of a disk or share that otherwise
    /// works.
    #[must_use]
    pub const fn is_file_failure(self) -> bool {
        matches!(self, Self::Disk | Self::Stale)
    }

    /// Returns `true` if the fault indicates that conditional writes are unavailable, because the
    /// backend does not support them or the file system has no hard links.
    #[must_use]
    pub const fn lacks_conditional_writes(self) -> bool {
        matches!(self, Self::Unsupported | Self::NoLinks)
    }

    /// Classifies an error response. Returns `None` if its error code is unknown.
    pub(crate) fn from_response(response: &StoreErrorResponse) -> Option<Self> {
        classify_response(response)
    }

    /// Classifies an `object_store` error. The backend's error code takes precedence, followed by
    /// the operating system's error, the library's error kind, the HTTP status and the message.
    #[must_use]
    pub fn from_error(error: &object_store::Error) -> Self {
        let causes = error_chain(error);
        let texts: Vec<String> = causes.iter().map(ToString::to_string).collect();
        if let Some(IdentityFailure(cause)) = causes.iter().find_map(|it| it.downcast_ref()) {
            return classify_identity_failure(Self::from_error(cause), &texts);
        }

        texts
            .iter()
            .rev()
            .find_map(|text| classify_response(&StoreErrorResponse::find_in_text(text)?))
            .or_else(|| classify_imds_token_failure(&texts))
            .or_else(|| classify_blocked_connection(&causes))
            .or_else(|| {
                causes
                    .iter()
                    .find_map(|cause| classify_io_error(*cause, is_hard_link_failure(&texts)))
            })
            .or_else(|| classify_error_kind(error))
            .or_else(|| {
                texts.iter().find_map(|text| classify_http_status(parse_http_status(text)?))
            })
            .or_else(|| {
                causes.iter().any(|cause| cause.is::<RequestTimeout>()).then_some(Unanswered)
            })
            .or_else(|| texts.iter().find_map(|text| classify_error_message(text)))
            .unwrap_or(Self::Unavailable)
    }
}

impl std::fmt::Display for StoreFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.info().description)
    }
}

/// The maximum number of errors that are examined in a chain of causes.
const MAX_ERROR_CHAIN_LEN: usize = 12;

/// Returns `error` followed by its causes, up to [`MAX_ERROR_CHAIN_LEN`] errors in total.
pub(super) fn error_chain<'a>(
    error: &'a (dyn StdError + 'static),
) -> Vec<&'a (dyn StdError + 'static)> {
    let mut chain = Vec::new();
    let mut next = Some(error);
    while let Some(error) = next.filter(|_| chain.len() < MAX_ERROR_CHAIN_LEN) {
        chain.push(error);
        next = error.source();
    }
    chain
}

/// Returns `true` if the messages come from a failure to create a hard link.
///
/// object_store uses hard links both to publish a new local file and to copy one. The phrases below
/// are its error messages for those two cases.
fn is_hard_link_failure(texts: &[String]) -> bool {
    let phrases = ["Unable to rename file", "Unable to copy file"];
    texts.iter().any(|text| phrases.iter().any(|phrase| text.contains(phrase)))
}

/// A firewall or a security policy denies a connection with the error of an unreadable file. That
/// is an outage, and says nothing about the object.
fn classify_blocked_connection(causes: &[&(dyn StdError + 'static)]) -> Option<StoreFault> {
    let is_request = causes.iter().any(|cause| cause.is::<object_store::client::HttpError>());
    let is_denied =
        causes.iter().any(|cause| classify_io_error(*cause, false) == Some(NotPermitted));
    (is_request && is_denied).then_some(Unreachable)
}

/// Classifies `cause` if it is an `io::Error`, which is how local disks report failures.
fn classify_io_error(cause: &(dyn StdError + 'static), is_linking: bool) -> Option<StoreFault> {
    /// `EPERM`, which link(2) returns on a file system without hard links
    /// (<https://man7.org/linux/man-pages/man2/link.2.html>). Other calls return it in an immutable
    /// directory.
    const EPERM: i32 = 1;
    use io::ErrorKind as Kind;

    let error = cause.downcast_ref::<io::Error>()?;
    Some(match error.kind() {
        Kind::StorageFull | Kind::QuotaExceeded | Kind::FileTooLarge => Full,
        Kind::ReadOnlyFilesystem => ReadOnly,
        Kind::PermissionDenied if is_linking && error.raw_os_error() == Some(EPERM) => NoLinks,
        Kind::Unsupported | Kind::TooManyLinks | Kind::CrossesDevices => NoLinks,
        Kind::PermissionDenied => NotPermitted,
        Kind::StaleNetworkFileHandle => Stale,
        Kind::AlreadyExists => Exists,
        Kind::NotFound => Missing,
        Kind::NotADirectory | Kind::IsADirectory | Kind::InvalidFilename => BadPath,
        Kind::ConnectionRefused | Kind::NetworkUnreachable | Kind::HostUnreachable => Unreachable,
        Kind::TimedOut => Unanswered,
        _ if error.raw_os_error() == Some(5) => Disk,
        _ => return None,
    })
}

/// Classifies an error by its `object_store::Error` variant.
fn classify_error_kind(error: &object_store::Error) -> Option<StoreFault> {
    use object_store::Error as StoreError;
    Some(match error {
        StoreError::NotFound { .. } => Missing,
        StoreError::AlreadyExists { .. } | StoreError::Precondition { .. } => Exists,
        StoreError::PermissionDenied { .. } => Denied,
        StoreError::Unauthenticated { .. } => Credentials,
        StoreError::NotSupported { .. } | StoreError::NotImplemented { .. } => Unsupported,
        StoreError::InvalidPath { .. } => Refused,
        _ => return None,
    })
}

/// Classifies an HTTP status, for a response whose error code is not in [`ERROR_CODES_BY_FAULT`].
const fn classify_http_status(status: u16) -> Option<StoreFault> {
    Some(match status {
        300..=399 => Region,
        401 => Credentials,
        403 => Denied,
        404 => Missing,
        405 | 501 => Unsupported,
        408 | 425 | 500 | 502..=504 => Unavailable,
        409 => Conflict,
        412 => Exists,
        429 => Slow,
        507 => Full,
        400..=499 => Refused,
        _ => return None,
    })
}

/// Classifies an error that can only be recognized by its message, such as a transport error.
fn classify_error_message(text: &str) -> Option<StoreFault> {
    let phrases = [
        // The response to an S3 bulk delete has a separate error code for each object.
        ("(code: AccessDenied)", Denied),
        ("(code: ObjectLocked)", Locked),
        ("WORM protected", Locked),
        ("CaUsedAsEndEntity", AuthorityAsServer),
        ("UnknownIssuer", Certificate),
        ("invalid peer certificate", Certificate),
        ("certificate verify failed", Certificate),
        ("InvalidContentType", Refused),
        ("received corrupt message", Refused),
        ("URL scheme is not allowed", Refused),
        ("Upload aborted", Refused),
        // object_store's messages for responses that lack something that S3 always provides.
        ("non-partial response", Unsupported),
        ("ETag Header missing", Unsupported),
        ("dns error", Unreachable),
        ("Connection refused", Unreachable),
        ("tcp connect error", Unreachable),
        ("operation timed out", Unanswered),
    ];
    phrases.iter().find(|(phrase, _)| text.contains(phrase)).map(|(_, fault)| *fault)
}

/// Extracts the HTTP status from object_store's message for a failed request.
fn parse_http_status(text: &str) -> Option<u16> {
    let (_, rest) = text.split_once("non-2xx status code: ")?;
    rest.get(..3)?.parse().ok()
}

/// Classifies an error of an identity service, which would be `fault` if the backend had sent it.
fn classify_identity_failure(fault: StoreFault, texts: &[String]) -> StoreFault {
    /// The codes that AWS STS and OAuth 2.0 services send with status 400, but expect a retry for.
    const RETRIED_CODES: [&str; 4] = [
        "IDPCommunicationError",
        "InvalidIdentityToken",
        "temporarily_unavailable",
        "server_error",
    ];

    let mut responses = texts.iter().filter_map(|text| StoreErrorResponse::find_in_text(text));
    let expects_retry = responses.any(|it| RETRIED_CODES.contains(&it.code.as_str()));
    // object_store reports an unreadable token file only as text.
    let lacks_token = texts.iter().any(|text| text.contains("token file"));
    if fault == NoCredentials {
        NoCredentials
    } else if expects_retry || fault.is_transient() && !lacks_token {
        IdentityUnavailable
    } else {
        IdentityRefused
    }
}

/// Classifies a failed request for an instance metadata token as missing credentials.
fn classify_imds_token_failure(texts: &[String]) -> Option<StoreFault> {
    texts.iter().any(|text| text.contains(IMDS_TOKEN_PATH)).then_some(NoCredentials)
}

// The mapping from error codes to faults. One table covers all backends.
//
// Sources: <https://docs.aws.amazon.com/AmazonS3/latest/API/ErrorResponses.html>,
// <https://cloud.google.com/storage/docs/xml-api/reference-status> and
// <https://learn.microsoft.com/rest/api/storageservices/blob-service-error-codes>. MinIO's own
// codes start with `XMinio`.

/// The error codes for each fault. For ambiguous codes, [`classify_response`] also reads the
/// message.
const ERROR_CODES_BY_FAULT: &[(StoreFault, &[&str])] = &[
    (Clock, &["RequestTimeTooSkewed", "RequestExpired", "RequestInTheFuture"]),
    (
        Region,
        &[
            "AuthorizationHeaderMalformed",
            "PermanentRedirect",
            "Redirect",
            "IllegalLocationConstraintException",
            "IncorrectEndpoint",
            "InvalidLocationConstraint",
            "InvalidRegionName",
        ],
    ),
    (
        Expired,
        &[
            "ExpiredToken",
            "ExpiredTokenException",
            "TokenRefreshRequired",
            "RequestExpiredToken",
            "invalid_grant",
        ],
    ),
    (
        Credentials,
        &[
            "InvalidAccessKeyId",
            "SignatureDoesNotMatch",
            "InvalidToken",
            "InvalidClientTokenId",
            "UnrecognizedClientException",
            "InvalidIdentityToken",
            "MissingAuthenticationToken",
            "MissingSecurityHeader",
            "InvalidSecurity",
            "AuthenticationFailed",
            "AuthenticationRequired",
            "InvalidAuthenticationInfo",
            "NoAuthenticationInformation",
            "authError",
            "UNAUTHENTICATED",
            "invalid_client",
            "unauthorized_client",
            "NotSignedUp",
            "CredentialsNotSupported",
        ],
    ),
    (NoCredentials, &["NoCredentials"]),
    (TruncatedListing, &["TruncatedListing"]),
    (
        Denied,
        &[
            "AccessDenied",
            "AccessDeniedException",
            "AllAccessDisabled",
            "AccountProblem",
            "AccountIsDisabled",
            "UserDisabled",
            "AuthorizationFailure",
            "AuthorizationPermissionMismatch",
            "AuthorizationProtocolMismatch",
            "AuthorizationResourceTypeMismatch",
            "AuthorizationServiceMismatch",
            "AuthorizationSourceIPMismatch",
            "InsufficientAccountPermissions",
            "PublicAccessNotPermitted",
            "UnauthorizedAccess",
            "UnauthorizedBlobOverwrite",
            "UserProjectAccessDenied",
            "PERMISSION_DENIED",
            "forbidden",
            "insufficientPermissions",
        ],
    ),
    (
        Locked,
        &[
            "ObjectLocked",
            "InvalidRetentionPeriod",
            "RetentionPolicyNotMet",
            "retentionPolicyNotMet",
            "ObjectUnderActiveHold",
            "objectUnderActiveHold",
            "BlobImmutableDueToPolicy",
            "BlobImmutableDueToLegalHold",
            "SnapshotsPresent",
        ],
    ),
    (Archived, &["InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"]),
    (
        Exists,
        &[
            "PreconditionFailed",
            "ConditionNotMet",
            "conditionNotMet",
            "TargetConditionNotMet",
            "BlobAlreadyExists",
        ],
    ),
    (
        Conflict,
        &[
            "ConditionalRequestConflict",
            "OperationAborted",
            "ConcurrentModification",
            "PendingCopyOperation",
            "BucketOperationAborted",
        ],
    ),
    (
        NoBucket,
        &[
            "NoSuchBucket",
            "ContainerNotFound",
            "ContainerBeingDeleted",
            "ContainerDisabled",
            "FilesystemNotFound",
            "BucketNotFound",
            "InvalidBucketName",
        ],
    ),
    (Missing, &["NoSuchKey", "NoSuchUpload", "NoSuchVersion", "BlobNotFound", "ResourceNotFound"]),
    (
        Slow,
        &[
            "SlowDown",
            "SlowDownRead",
            "SlowDownWrite",
            "ServerBusy",
            "TooManyRequests",
            "TooManyRequestsException",
            "RequestLimitExceeded",
            "Throttling",
            "ThrottlingException",
            "RequestThrottled",
            "RequestThrottledException",
            "BandwidthLimitExceeded",
            "ThroughputExceededException",
            "rateLimitExceeded",
            "userRateLimitExceeded",
            "XMinioTooManyRequests",
        ],
    ),
    (
        Full,
        &[
            "QuotaExceeded",
            "quotaExceeded",
            "StorageFull",
            "InsufficientStorage",
            "XMinioStorageFull",
            "XMinioAdminBucketQuotaExceeded",
            "XMinioBucketQuotaExceeded",
            "AccountLimitExceeded",
        ],
    ),
    (
        Unsupported,
        &[
            "NotImplemented",
            "UnsupportedHeader",
            "UnsupportedHttpVerb",
            "UnsupportedOperation",
            "MethodNotAllowed",
            "FeatureNotSupportedByAccount",
        ],
    ),
    (
        Encryption,
        &[
            "KMS.DisabledException",
            "KMS.InvalidKeyUsageException",
            "KMS.KMSInvalidStateException",
            "KMS.NotFoundException",
            "KMS.AccessDeniedException",
            "KMSNotConfigured",
            "XMinioKMSNotConfigured",
            "ServerSideEncryptionConfigurationNotFoundError",
            "InvalidEncryptionAlgorithmError",
            "KeyVaultEncryptionKeyNotFound",
            "KeyVaultAccessTokenCannotBeAcquired",
            "cmekDisabled",
        ],
    ),
    (
        Unavailable,
        &[
            "InternalError",
            "InternalServerError",
            "InternalFailure",
            "ServiceUnavailable",
            "OperationTimedOut",
            "RequestTimeout",
            "RequestTimeoutException",
            "TemporaryRedirect",
            "BadDigest",
            "IncompleteBody",
            "Md5Mismatch",
            "Crc64Mismatch",
            "XAmzContentSHA256Mismatch",
            "XAmzContentChecksumMismatch",
            "backendError",
            "internalError",
            "XMinioServerNotInitialized",
            "XMinioReadQuorum",
            "XMinioWriteQuorum",
        ],
    ),
];

/// Classifies an error response by its code and message. Returns `None` if the code is unknown.
fn classify_response(response: &StoreErrorResponse) -> Option<StoreFault> {
    let code = response.code.as_str();
    let fault_by_code = ERROR_CODES_BY_FAULT
        .iter()
        .find(|(_, codes)| codes.contains(&code))
        .map(|(fault, _)| *fault);
    let message = response.message.to_ascii_lowercase();
    let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| message.contains(phrase));
    let mentions_checksum = mentions(&["checksum", "content-md5", "x-amz-sdk"]);

    match fault_by_code {
        // The header can be malformed for other reasons, such as a space in the access key.
        // Garage reports a wrong region as an unexpected scope of the signature.
        Some(Region)
            if code == "AuthorizationHeaderMalformed"
                && !mentions(&["region", "unexpected scope"]) =>
        {
            Some(Credentials)
        }
        Some(Denied) if describes_object_lock(&message) => Some(Locked),
        Some(Denied) if mentions(&["request has expired", "request date"]) => Some(Clock),
        Some(Credentials) if mentions(&["too old", "clock", "not a valid time"]) => Some(Clock),
        Some(Credentials) if mentions(&["expired"]) => Some(Expired),
        Some(Unsupported) if mentions_checksum => Some(Checksum),
        Some(fault) => Some(fault),
        None if code.starts_with("KMS.") || code.starts_with("KeyVault") => Some(Encryption),
        None if code == "InvalidRequest" && mentions_checksum => Some(Checksum),
        None if code == "InvalidArgument" && mentions(&["checksum"]) => Some(Checksum),
        None if code == "notFound" && mentions(&["bucket"]) => Some(NoBucket),
        None => None,
    }
}

/// Searches only whole words, because a denial also names a role, a bucket, an object or an action.
fn describes_object_lock(message: &str) -> bool {
    let words: Vec<_> = message.split(' ').map(|word| word.trim_end_matches([',', '.'])).collect();
    let text = format!(" {} ", words.join(" "));
    [" object lock ", " worm ", " retention ", " legal hold "].iter().any(|it| text.contains(it))
}

// The description, retry behavior and advice for each fault.

/// The user-facing description of a fault, whether it is transient, and the advice for it.
pub(in crate::error) struct StoreFaultInfo {
    pub(in crate::error) description: &'static str,
    pub(in crate::error) is_transient: bool,
    advice: FaultAdvice,
}

/// The advice for a fault: plain text, or a function that builds a message with an etcdr command.
enum FaultAdvice {
    Text(&'static str),
    WithCommand(fn() -> Message),
}

impl StoreFaultInfo {
    pub(in crate::error) fn advice(&self) -> Message {
        match self.advice {
            FaultAdvice::Text(text) => text.into(),
            FaultAdvice::WithCommand(build) => build(),
        }
    }
}

const fn permanent_fault(description: &'static str, advice: &'static str) -> StoreFaultInfo {
    StoreFaultInfo { description, is_transient: false, advice: FaultAdvice::Text(advice) }
}

const fn transient_fault(description: &'static str, advice: &'static str) -> StoreFaultInfo {
    StoreFaultInfo { description, is_transient: true, advice: FaultAdvice::Text(advice) }
}

const NOT_FOUND_FAULT: StoreFaultInfo =
    permanent_fault("not found", "Check the bucket, the prefix and the region.");
const NO_BUCKET_FAULT: StoreFaultInfo = permanent_fault(
    "the bucket does not exist",
    "Check the bucket name, region and endpoint. etcdr does not create buckets; create one with \
     your storage provider's tools.",
);
const ACCESS_DENIED_FAULT: StoreFaultInfo = permanent_fault(
    "permission denied",
    "Make sure that the credentials grant access to this bucket and prefix. \
     The required permissions are listed in docs/how-to/save-to-s3.md.",
);
const NOT_PERMITTED_FAULT: StoreFaultInfo = permanent_fault(
    "access denied by the file system",
    "Check that the directory's owner and mode (`ls -ld`) give access to the user that runs \
     etcdr, and that the directory is not immutable (`lsattr -d`). On NFS, root_squash denies \
     root too: see docs/how-to/back-up-to-a-share.md.",
);
const BAD_CREDENTIALS_FAULT: StoreFaultInfo = permanent_fault(
    "invalid credentials",
    "Check that the secret key matches the access key (or that the account key matches the \
     account name), and that the credentials are for this storage endpoint.",
);
const EXPIRED_CREDENTIALS_FAULT: StoreFaultInfo = permanent_fault(
    "the credentials have expired",
    "Renew the credentials. Session tokens expire within hours. If you run the agent, use \
     credentials that refresh automatically, or keep repository.credentials_file up to date.",
);
const NO_CREDENTIALS_FAULT: StoreFaultInfo = permanent_fault(
    "no storage credentials found",
    "Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY (or the GOOGLE_* or AZURE_* equivalents), or \
     set repository.credentials_file. etcdr does not read AWS_PROFILE or ~/.aws.",
);
const IDENTITY_REFUSED_FAULT: StoreFaultInfo = permanent_fault(
    "cannot get credentials from the identity service",
    "Check the token file, and that this host or service account has a role and may assume it. The \
     storage backend has not received the request.",
);
const IDENTITY_UNAVAILABLE_FAULT: StoreFaultInfo = transient_fault(
    "the identity service did not issue credentials",
    "Check that the identity service is running and reachable, and that it trusts the token's \
     issuer. Then retry.",
);
const CLOCK_SKEW_FAULT: StoreFaultInfo = permanent_fault(
    "the clock skew between this host and the storage backend is too large",
    "Synchronize this host's clock with NTP. Storage backends reject requests whose time is off \
     by more than 15 minutes.",
);
const WRONG_REGION_FAULT: StoreFaultInfo = permanent_fault(
    "the bucket is in another region",
    "Set AWS_REGION to the bucket's region. If AWS_ENDPOINT_URL names another region, change it \
     too.",
);
const OBJECT_ARCHIVED_FAULT: StoreFaultInfo = permanent_fault(
    "the object is in an archive storage class",
    "Restore the object with your storage provider's tools, then retry. To prevent this error, \
     exclude the repository's prefix from lifecycle rules that archive objects.",
);
const OBJECT_LOCKED_FAULT: StoreFaultInfo = permanent_fault(
    "the object is protected by object lock",
    "Wait until the object's retention period or legal hold ends.",
);
const OBJECT_EXISTS_FAULT: StoreFaultInfo = permanent_fault(
    "the object already exists",
    "Before you retry, inspect the object that is already in the repository.",
);
const WRITE_NOT_APPLIED_FAULT: StoreFaultInfo = transient_fault(
    "the storage backend reported success but did not apply the change",
    "Retry the command. If the error recurs, do not rely on this storage backend, because it \
     loses or alters data. Check the backend and any proxies or caches in front of it.",
);
const ENDLESS_LISTING_FAULT: StoreFaultInfo = permanent_fault(
    "the storage backend returned an object listing that does not end",
    "Check the storage backend and any gateways in front of it. etcdr cannot determine what the \
     repository contains until the backend lists objects correctly.",
);
const TRUNCATED_LISTING_FAULT: StoreFaultInfo = permanent_fault(
    "the storage backend returned only a part of an object listing",
    "Use a storage backend or gateway that supports the pagination of ListObjectsV2. To restore \
     now, copy the repository to a directory with another tool, and pass it with --repository.",
);
const WRITE_CONFLICT_FAULT: StoreFaultInfo =
    transient_fault("another request for this object is in progress", "Run the command again.");
const THROTTLED_FAULT: StoreFaultInfo = transient_fault(
    "the storage backend is throttling requests",
    "Run the command again later, or reduce the number of concurrent clients.",
);
const STORAGE_FULL_FAULT: StoreFaultInfo = StoreFaultInfo {
    description: "no space left",
    is_transient: false,
    advice: FaultAdvice::WithCommand(|| {
        message![
            "Free up storage space and run the command again. ",
            Subcommand::Prune,
            " frees what the retention policy allows. If there is no space to log its deletions, \
             use ",
            Subcommand::Prune.args(["--delete-first"]),
            ", which logs them afterwards and ignores the grace period."
        ]
    }),
};
const READ_ONLY_FAULT: StoreFaultInfo = permanent_fault(
    "the file system is mounted read-only",
    "Check `dmesg` for disk errors, which can cause the kernel to remount a file system read-only. \
     Then remount the file system read-write.",
);
const NO_HARD_LINKS_FAULT: StoreFaultInfo = permanent_fault(
    "the file system does not support hard links",
    "Use a file system that supports hard links (ext4, XFS, NFS), or use object storage.",
);
const BAD_PATH_FAULT: StoreFaultInfo = permanent_fault(
    "invalid path",
    "Check that the repository path and all of its parents are directories.",
);
const STALE_FILE_HANDLE_FAULT: StoreFaultInfo =
    transient_fault("stale network file handle", "Remount the network file system.");
const DISK_IO_FAULT: StoreFaultInfo =
    transient_fault("disk I/O error", "Check the disk with `dmesg` and `smartctl`.");
const UNSUPPORTED_REQUEST_FAULT: StoreFaultInfo = permanent_fault(
    "the operation is not supported by the storage backend",
    "Use a storage backend that supports this operation. The requirements are listed in \
     docs/how-to/save-to-s3.md.",
);
const CHECKSUM_SETTINGS_FAULT: StoreFaultInfo = permanent_fault(
    "the storage backend rejected the request's checksum settings",
    "Unset AWS_CHECKSUM_ALGORITHM, or set it to SHA256 or CRC64NVME, whichever the storage \
     backend supports.",
);
const ENCRYPTION_KEY_FAULT: StoreFaultInfo = permanent_fault(
    "the server-side encryption key is unusable",
    "Check that the bucket's encryption key (KMS or Key Vault) exists and is enabled, and that \
     these credentials have permission to use it.",
);
const TLS_CERTIFICATE_FAULT: StoreFaultInfo = permanent_fault(
    "the storage backend's TLS certificate is not trusted",
    "Specify the CA certificate with --store-cacert FILE or repository.cacert, and use a hostname \
     that the certificate is valid for.",
);
const CA_AS_SERVER_CERT_FAULT: StoreFaultInfo = permanent_fault(
    "the storage backend presented a CA certificate (CA:TRUE) as its server certificate",
    "Configure the storage backend with a server certificate, and pass the CA certificate with \
     --store-cacert FILE. If the server certificate is self-signed, regenerate it with `openssl \
     req -x509` and `-addext basicConstraints=critical,CA:FALSE`, and use it as the CA \
     certificate too.",
);
const REQUEST_REJECTED_FAULT: StoreFaultInfo = permanent_fault(
    "the storage backend rejected the request",
    "Check the endpoint and the bucket name. For details, see the storage backend's response in \
     the error message.",
);
const STORE_UNREACHABLE_FAULT: StoreFaultInfo = transient_fault(
    "the storage backend is unreachable",
    "Check the endpoint's host and port, the network and any proxy settings, then retry.",
);
const REQUEST_TIMED_OUT_FAULT: StoreFaultInfo = transient_fault(
    "the request timed out",
    "Find out why the storage backend or file server is not responding, then retry.",
);
const STORE_UNAVAILABLE_FAULT: StoreFaultInfo = transient_fault(
    "the storage backend is unavailable",
    "Check the health of the storage backend, then retry.",
);

impl StoreFault {
    /// Returns the description, retry behavior and advice for this fault.
    pub(in crate::error) const fn info(self) -> StoreFaultInfo {
        match self {
            Self::Missing => NOT_FOUND_FAULT,
            Self::NoBucket => NO_BUCKET_FAULT,
            Self::Denied => ACCESS_DENIED_FAULT,
            Self::NotPermitted => NOT_PERMITTED_FAULT,
            Self::Credentials => BAD_CREDENTIALS_FAULT,
            Self::Expired => EXPIRED_CREDENTIALS_FAULT,
            Self::NoCredentials => NO_CREDENTIALS_FAULT,
            Self::Clock => CLOCK_SKEW_FAULT,
            Self::Region => WRONG_REGION_FAULT,
            Self::Archived => OBJECT_ARCHIVED_FAULT,
            Self::Locked => OBJECT_LOCKED_FAULT,
            Self::Exists => OBJECT_EXISTS_FAULT,
            Self::NotAsWritten => WRITE_NOT_APPLIED_FAULT,
            Self::Endless => ENDLESS_LISTING_FAULT,
            Self::TruncatedListing => TRUNCATED_LISTING_FAULT,
            Self::Conflict => WRITE_CONFLICT_FAULT,
            Self::Slow => THROTTLED_FAULT,
            Self::Full => STORAGE_FULL_FAULT,
            Self::ReadOnly => READ_ONLY_FAULT,
            Self::NoLinks => NO_HARD_LINKS_FAULT,
            Self::BadPath => BAD_PATH_FAULT,
            Self::Stale => STALE_FILE_HANDLE_FAULT,
            Self::Disk => DISK_IO_FAULT,
            Self::Unsupported => UNSUPPORTED_REQUEST_FAULT,
            Self::Checksum => CHECKSUM_SETTINGS_FAULT,
            Self::Encryption => ENCRYPTION_KEY_FAULT,
            Self::Certificate => TLS_CERTIFICATE_FAULT,
            Self::AuthorityAsServer => CA_AS_SERVER_CERT_FAULT,
            Self::Refused => REQUEST_REJECTED_FAULT,
            Self::Unreachable => STORE_UNREACHABLE_FAULT,
            Self::Unanswered => REQUEST_TIMED_OUT_FAULT,
            Self::Unavailable => STORE_UNAVAILABLE_FAULT,
            Self::IdentityRefused => IDENTITY_REFUSED_FAULT,
            Self::IdentityUnavailable => IDENTITY_UNAVAILABLE_FAULT,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn denied_connection_is_an_outage_unlike_a_denied_file() {
        use object_store::client::{HttpError, HttpErrorKind};
        let classify = |source| {
            StoreFault::from_error(&object_store::Error::Generic { store: "test", source })
        };
        let denied = || io::Error::from(io::ErrorKind::PermissionDenied);
        assert_eq!(classify(Box::new(denied())), NotPermitted);
        assert_eq!(
            classify(Box::new(HttpError::new(HttpErrorKind::Connect, denied()))),
            Unreachable
        );
    }

    #[test]
    fn metadata_service_rejection_means_no_credentials() {
        let text = "Error performing PUT http://169.254.169.254/latest/api/token in 1.2ms - Server \
                    returned non-2xx status code: 403 Forbidden: ";
        assert_eq!(fault_for_message(text), NoCredentials);
    }

    fn fault_for_message(text: &str) -> StoreFault {
        StoreFault::from_error(&object_store::Error::Generic { store: "S3", source: text.into() })
    }

    fn fault_for_response(status: u16, code: &str, message: &str) -> StoreFault {
        let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
        fault_for_message(&format!("Server returned non-2xx status code: {status} X: {body}"))
    }

    /// Each case has the status, code and message of a response, followed by the expected fault,
    /// whether it is transient, and a phrase from its advice.
    #[test]
    fn error_codes_map_to_fault_and_advice() {
        let cases = [
            (403, "RequestTimeTooSkewed", "", Clock, false, "clock"),
            (301, "PermanentRedirect", "", Region, false, "AWS_REGION"),
            (400, "AuthorizationHeaderMalformed", "the region 'a' is wrong", Region, false, "AWS_"),
            (400, "AuthorizationHeaderMalformed", "unexpected scope", Region, false, "AWS_REGION"),
            (400, "AuthorizationHeaderMalformed", "no Credential", Credentials, false, "secret"),
            (400, "IllegalLocationConstraintException", "", Region, false, "AWS_REGION"),
            (400, "ExpiredToken", "", Expired, false, "Renew"),
            (400, "TokenRefreshRequired", "", Expired, false, "Renew"),
            (400, "invalid_grant", "", Expired, false, "Renew"),
            (403, "InvalidObjectState", "", Archived, false, "archive"),
            (409, "BlobArchived", "", Archived, false, "archive"),
            (403, "AccessDenied", "", Denied, false, "permissions"),
            (403, "AuthorizationPermissionMismatch", "", Denied, false, "permissions"),
            (403, "AccessDenied", "object protected by object lock", Locked, false, "retention"),
            (409, "BlobImmutableDueToPolicy", "", Locked, false, "retention"),
            (403, "SignatureDoesNotMatch", "", Credentials, false, "secret"),
            (403, "InvalidAccessKeyId", "", Credentials, false, "secret"),
            (403, "AuthenticationFailed", "", Credentials, false, "secret"),
            (403, "AuthenticationFailed", "Request date header too old", Clock, false, "NTP"),
            (401, "NoCredentials", "", NoCredentials, false, "AWS_ACCESS_KEY_ID"),
            (409, "ConditionalRequestConflict", "", Conflict, true, "again"),
            (409, "OperationAborted", "", Conflict, true, "again"),
            (412, "PreconditionFailed", "", Exists, false, "already in"),
            (409, "BlobAlreadyExists", "", Exists, false, "already in"),
            (404, "NoSuchBucket", "", NoBucket, false, "does not create buckets"),
            (404, "ContainerNotFound", "", NoBucket, false, "does not create buckets"),
            (404, "NoSuchKey", "", Missing, false, "prefix"),
            (404, "BlobNotFound", "", Missing, false, "prefix"),
            (503, "SlowDown", "", Slow, true, "later"),
            (503, "ServerBusy", "", Slow, true, "later"),
            (429, "rateLimitExceeded", "", Slow, true, "later"),
            (400, "RequestTimeout", "", Unavailable, true, "retry"),
            (500, "InternalError", "", Unavailable, true, "retry"),
            (400, "BadDigest", "", Unavailable, true, "retry"),
            (403, "QuotaExceeded", "", Full, false, "space"),
            (507, "XMinioStorageFull", "", Full, false, "space"),
            (501, "NotImplemented", "", Unsupported, false, "supports"),
            (
                400,
                "InvalidRequest",
                "x-amz-checksum- HTTP header is required",
                Checksum,
                false,
                "A",
            ),
            (501, "NotImplemented", "x-amz-checksum-sha256", Checksum, false, "AWS_CHECKSUM"),
            (400, "KMS.DisabledException", "", Encryption, false, "key"),
            (403, "KeyVaultVaultNotFound", "", Encryption, false, "key"),
            // Unknown codes are classified by their HTTP status.
            (403, "SomethingNew", "", Denied, false, "permissions"),
            (409, "SomethingNew", "", Conflict, true, "again"),
            (400, "SomethingNew", "", Refused, false, "response"),
            (503, "SomethingNew", "", Unavailable, true, "retry"),
            (418, "SomethingNew", "", Refused, false, "response"),
        ];
        for (status, code, message, fault, is_transient, advice) in cases {
            let actual = fault_for_response(status, code, message);
            assert_eq!(actual, fault, "{status} {code} {message}");
            assert_eq!(actual.is_transient(), is_transient, "{code}");
            let actual_advice = actual.info().advice().to_string();
            assert!(actual_advice.contains(advice), "{code}: {actual_advice}");
        }
    }

    #[test]
    fn os_errors_map_to_faults() {
        let cases = [
            (30, ReadOnly, false),
            (1, NotPermitted, false),
            (95, NoLinks, false),
            (31, NoLinks, false),
            (13, NotPermitted, false),
            (20, BadPath, false),
            (36, BadPath, false),
            (28, Full, false),
            (122, Full, false),
            (27, Full, false),
            (116, Stale, true),
            (5, Disk, true),
            (110, Unanswered, true),
            (111, Unreachable, true),
        ];
        for (errno, fault, is_transient) in cases {
            let source = io::Error::from_raw_os_error(errno).into();
            let error = object_store::Error::Generic { store: "file", source };
            assert_eq!(StoreFault::from_error(&error), fault, "{errno}");
            assert_eq!(fault.is_transient(), is_transient, "{errno}");
        }
    }

    /// The messages come from object_store, and may change in a new version.
    #[test]
    fn eperm_means_no_hard_links_only_when_linking() {
        #[derive(Debug, thiserror::Error)]
        #[error("{0}")]
        struct LocalError(&'static str, #[source] io::Error);
        for (message, errno, fault) in [
            ("Unable to rename file", 1, NoLinks),
            ("Unable to copy file from a to b", 1, NoLinks),
            ("Unable to rename file", 13, NotPermitted),
            ("Unable to open file a", 1, NotPermitted),
            ("Unable to delete file a", 1, NotPermitted),
        ] {
            let source = Box::new(LocalError(message, io::Error::from_raw_os_error(errno)));
            let error = object_store::Error::Generic { store: "LocalFileSystem", source };
            assert_eq!(StoreFault::from_error(&error), fault, "{message} {errno}");
        }
    }

    #[test]
    fn protected_object_is_distinguished_from_outage() {
        let denied_message =
            "DeleteObjects request failed for key a: Access Denied. (code: AccessDenied)";
        assert_eq!(fault_for_message(denied_message), Denied);
        assert_eq!(fault_for_message("Object is WORM protected and cannot be overwritten"), Locked);
        assert_eq!(fault_for_message("DeleteObjects failed: (code: InternalError)"), Unavailable);
    }

    #[test]
    fn transport_errors_map_to_faults() {
        let cases = [
            ("invalid peer certificate: UnknownIssuer", Certificate),
            ("invalid peer certificate: Other(OtherError(CaUsedAsEndEntity))", AuthorityAsServer),
            ("dns error: failed to lookup address information", Unreachable),
            ("tcp connect error: Connection refused (os error 111)", Unreachable),
            ("operation timed out", Unanswered),
            ("received corrupt message of type InvalidContentType", Refused),
            ("Received non-partial response when range requested", Unsupported),
            ("Unable to extract metadata from headers: ETag Header missing", Unsupported),
            ("connection closed before message completed", Unavailable),
        ];
        for (text, fault) in cases {
            assert_eq!(fault_for_message(text), fault, "{text}");
        }
    }

    #[test]
    fn a_timeout_is_recognized_by_its_type() {
        use object_store::client::{HttpError, HttpErrorKind};

        let timeout = || RequestTimeout(Duration::from_secs(30));
        let sources: [crate::error::BoxError; 2] =
            [Box::new(timeout()), Box::new(HttpError::new(HttpErrorKind::Timeout, timeout()))];
        for source in sources {
            let error = object_store::Error::Generic { store: "S3", source };
            assert_eq!(StoreFault::from_error(&error), Unanswered, "{error}");
        }
    }

    #[test]
    fn error_codes_are_unique() {
        let mut seen = BTreeSet::new();
        for code in ERROR_CODES_BY_FAULT.iter().flat_map(|(_, codes)| *codes) {
            assert!(seen.insert(code), "{code} is in the table twice");
        }
    }
}
