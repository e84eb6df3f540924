//! Builds the TLS configuration for etcd connections, and classifies TLS errors.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use etcdr_schemas::{file_watch, key_text};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{AlertDescription, CertificateError, ClientConfig, InconsistentKeys, RootCertStore};

use crate::error::{Error, TlsFault, TlsFilesError};
use crate::options::{ConnectOptions, DialTarget};
use crate::trust;

/// The maximum size of a PEM file, which is about four times a bundle of all public CAs.
const MAX_PEM_BYTES: u64 = 1 << 20;

static SKIPS_VERIFICATION: AtomicBool = AtomicBool::new(false);

/// Makes all later etcd connections of this process accept any server certificate. Anyone on the
/// network path can then impersonate etcd.
///
/// This is not one of the [`ConnectOptions`], so that no configuration can turn it on.
pub fn skip_etcd_certificate_verification() {
    SKIPS_VERIFICATION.store(true, Ordering::Relaxed);
}

/// Returns `true` unless [`skip_etcd_certificate_verification`] has been called.
#[must_use]
pub fn verifies_etcd_certificates() -> bool {
    !SKIPS_VERIFICATION.load(Ordering::Relaxed)
}

/// Builds a TLS client configuration from the files specified in `options`.
pub(crate) async fn load_client_config(
    options: &ConnectOptions,
) -> Result<Arc<ClientConfig>, Error> {
    let files_error = |error: TlsFilesError| Error::Tls {
        endpoint: options.endpoint.clone(),
        fault: TlsFault::OwnFiles,
        detail: error.to_string(),
    };

    // A CA bundle replaces the system's CAs, because a user who specifies a private CA does not
    // want public CAs to be trusted for etcd.
    let builder = match &options.cacert {
        _ if SKIPS_VERIFICATION.load(Ordering::Relaxed) => {
            builder_trusting_any_server().map_err(files_error)?
        }
        Some(path) => builder_trusting_ca_bundle(&read_pem(path).await?).map_err(files_error)?,
        None => builder_trusting_root_store(load_system_roots().await.map_err(files_error)?)
            .map_err(files_error)?,
    };

    let cert_and_key = match (&options.cert, &options.key) {
        (Some(cert), Some(key)) => Some((read_pem(cert).await?, read_pem(key).await?)),
        (None, None) => None,
        _ => return Err(Error::Config { what: "--cert and --key must be used together".into() }),
    };

    finish_client_config(builder, cert_and_key).map(Arc::new).map_err(files_error)
}

/// The contents of a PEM file.
type Pem = Vec<u8>;

/// A TLS configuration builder that has a server verifier, but no client certificate yet.
type ConfigBuilderWithVerifier =
    rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert>;

/// Builds a TLS client configuration that trusts the CAs in `cacert` and presents `cert`. All
/// arguments are PEM data.
///
/// # Errors
/// Returns an error if a certificate or the key cannot be used.
pub fn client_config(cacert: &[u8], cert: Pem, key: Pem) -> Result<ClientConfig, TlsFilesError> {
    finish_client_config(builder_trusting_ca_bundle(cacert)?, Some((cert, key)))
}

/// Completes a configuration with an optional client certificate and the ALPN protocol.
fn finish_client_config(
    builder: ConfigBuilderWithVerifier,
    cert_and_key: Option<(Pem, Pem)>,
) -> Result<ClientConfig, TlsFilesError> {
    let mut config = match cert_and_key {
        None => builder.with_no_client_auth(),
        Some((cert, key)) => {
            let client_key = pair_chain_with_key(parse_certificates(&cert)?, private_key(&key)?)?;
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(client_key)))
        }
    };

    // Go servers use HTTP/2 only if the client requests it through ALPN.
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// Pairs a client certificate chain with its key, checking only that the two match. etcd validates
/// the certificate itself.
///
/// X.509 version 1 certificates skip the check, because webpki cannot compare them with a key.
/// Older versions of `openssl x509 -req` generate such certificates, and etcd accepts them.
fn pair_chain_with_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, TlsFilesError> {
    let key = any_supported_type(&key).map_err(|_| TlsFilesError::KeyKind)?;
    let client_key = CertifiedKey::new(chain, key);
    match client_key.keys_match() {
        Ok(()) | Err(rustls::Error::InconsistentKeys(InconsistentKeys::Unknown)) => Ok(client_key),
        Err(rustls::Error::InvalidCertificate(reason)) if trust::is_x509_v1_error(&reason) => {
            Ok(client_key)
        }
        Err(error) => Err(error.into()),
    }
}

/// Parses an unencrypted PEM private key.
///
/// # Errors
/// Returns an error if the key is malformed, or if it is encrypted, since etcdr cannot prompt for a
/// passphrase.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, TlsFilesError> {
    let contains = |marker: &[u8]| pem.windows(marker.len()).any(|window| window == marker);
    // PKCS #8 marks encryption in the PEM label, and older formats mark it in a header.
    if contains(b"BEGIN ENCRYPTED PRIVATE KEY") || contains(b"Proc-Type: 4,ENCRYPTED") {
        return Err(TlsFilesError::Encrypted);
    }
    PrivateKeyDer::from_pem_slice(pem).map_err(TlsFilesError::Key)
}

/// Creates a configuration builder, and calls `set_verifier` to choose how servers are verified.
fn builder_with_verifier(
    set_verifier: impl FnOnce(
        rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier>,
        &Arc<CryptoProvider>,
    ) -> Result<ConfigBuilderWithVerifier, TlsFilesError>,
) -> Result<ConfigBuilderWithVerifier, TlsFilesError> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?;
    set_verifier(builder, &provider)
}

/// Returns a builder that trusts only the certificates in `pem`.
fn builder_trusting_ca_bundle(pem: &[u8]) -> Result<ConfigBuilderWithVerifier, TlsFilesError> {
    let anchors = parse_certificates(pem)?;
    builder_with_verifier(|builder, provider| {
        let verifier = trust::server_cert_verifier(anchors, provider)?;
        Ok(builder.dangerous().with_custom_certificate_verifier(verifier))
    })
}

fn builder_trusting_root_store(
    roots: RootCertStore,
) -> Result<ConfigBuilderWithVerifier, TlsFilesError> {
    builder_with_verifier(|builder, provider| {
        let verifier = trust::server_cert_verifier_with_roots(roots, Vec::new(), provider)?;
        Ok(builder.dangerous().with_custom_certificate_verifier(verifier))
    })
}

fn builder_trusting_any_server() -> Result<ConfigBuilderWithVerifier, TlsFilesError> {
    builder_with_verifier(|builder, provider| {
        let verifier = trust::AnyServer(provider.signature_verification_algorithms);
        Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)))
    })
}

/// Returns the reason why a client that trusts `cacert` would reject the certificate `cert` of a
/// server at `url`. Without a CA, the issuer is not checked.
///
/// Returns `None` if that cannot be determined, and for the objections that Go does not share.
pub async fn find_certificate_problem(
    cert: &Path,
    cacert: Option<&Path>,
    url: &str,
) -> Option<&'static str> {
    let read = async |path| parse_certificates(&read_pem(path).await.ok()?).ok();
    let (chain, anchors) = (read(cert).await?, read(cacert.unwrap_or(cert)).await?);
    let (leaf, intermediates) = chain.split_first()?;
    let name = ServerName::try_from(DialTarget::parse(url, true).ok()?.host().to_owned()).ok()?;

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = trust::server_cert_verifier(anchors, &provider).ok()?;
    let error =
        verifier.verify_server_cert(leaf, intermediates, &name, &[], UnixTime::now()).err()?;
    match classify_rustls_error(&error) {
        TlsFault::UnknownIssuer if cacert.is_some() => Some("is not signed by the trusted CA"),
        TlsFault::ServerNotYetValid => Some("is not valid yet, or this host's clock is behind"),
        TlsFault::NameMismatch => Some("was issued for another address"),
        _ => None,
    }
}

fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsFilesError> {
    let certificates = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>()?;
    if certificates.is_empty() { Err(TlsFilesError::NoCertificate) } else { Ok(certificates) }
}

/// Loads the operating system's trusted CAs. Certificates that cannot be parsed are skipped, so
/// that one outdated certificate does not prevent connecting to etcd.
async fn load_system_roots() -> Result<RootCertStore, TlsFilesError> {
    let load = || file_watch::read_system_cas(rustls_native_certs::load_native_certs);
    let loaded = tokio::task::spawn_blocking(load).await?.map_err(TlsFilesError::SystemCas);
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(loaded?.certs);
    if roots.is_empty() {
        return Err(TlsFilesError::NoAuthority);
    }
    Ok(roots)
}

async fn read_pem(path: &Path) -> Result<Vec<u8>, Error> {
    let owned_path = path.to_owned();
    let read_task =
        tokio::task::spawn_blocking(move || file_watch::read(&owned_path, MAX_PEM_BYTES + 1));
    let bytes = read_task
        .await
        .unwrap_or_else(|join_error| Err(io::Error::other(join_error)))
        .map_err(|source| Error::File { path: path.to_owned(), source })?;

    let pem = key_text::key(&bytes);
    if bytes.len() as u64 > MAX_PEM_BYTES || !pem.contains("-----BEGIN ") {
        let source = io::Error::new(io::ErrorKind::InvalidData, "not a PEM file");
        return Err(Error::File { path: path.to_owned(), source });
    }
    Ok(pem.into_bytes())
}

/// Returns the kind and message of a failed TLS handshake.
pub(crate) fn classify_handshake_error(error: &io::Error) -> (TlsFault, String) {
    classify_stream_error(error).unwrap_or_else(|| {
        let fault = match error.kind() {
            // A server that does not expect TLS closes the connection on the ClientHello.
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => TlsFault::NotTls,
            _ => TlsFault::Other,
        };
        (fault, error.to_string())
    })
}

/// Returns the kind and message of an error on a TLS stream, or `None` if it is not a TLS error.
pub(crate) fn classify_stream_error(error: &io::Error) -> Option<(TlsFault, String)> {
    let cause = error.get_ref()?.downcast_ref::<rustls::Error>()?;
    Some((classify_rustls_error(cause), cause.to_string()))
}

fn classify_rustls_error(error: &rustls::Error) -> TlsFault {
    match error {
        rustls::Error::InvalidCertificate(reason) => classify_certificate_error(reason),
        rustls::Error::AlertReceived(alert) => classify_alert(*alert),
        rustls::Error::InvalidMessage(_) => TlsFault::NotTls,
        _ => TlsFault::Other,
    }
}

fn classify_certificate_error(reason: &CertificateError) -> TlsFault {
    match reason {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => TlsFault::UnknownIssuer,
        // The server presented a CA certificate, which is accepted only if the CA bundle contains
        // it or its issuer.
        reason if trust::is_ca_as_end_entity_error(reason) => TlsFault::UnknownIssuer,
        reason if trust::is_short_key_error(reason) => TlsFault::ShortKey,
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            TlsFault::ServerExpired
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            TlsFault::ServerNotYetValid
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            TlsFault::NameMismatch
        }
        _ => TlsFault::Other,
    }
}

fn classify_alert(alert: AlertDescription) -> TlsFault {
    match alert {
        AlertDescription::CertificateRequired => TlsFault::ClientCertificateMissing,
        AlertDescription::BadCertificate
        | AlertDescription::CertificateExpired
        | AlertDescription::CertificateUnknown
        | AlertDescription::CertificateRevoked
        | AlertDescription::UnknownCA
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::AccessDenied => TlsFault::ClientCertificateRefused,
        _ => TlsFault::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An X.509 version 1 certificate, as generated by `openssl x509 -req` without extensions.
    const X509_V1_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\n\
        MIIBETCBuQIUB6BEdTCau5qsUS2wu1DOkmG9AYkwCgYIKoZIzj0EAwIwDDEKMAgG\n\
        A1UEAwwBYzAeFw0yNjEyMTgwMzExMzJaFw0zNjEyMTUwMzExMzJaMAwxCjAIBgNV\n\
        BAMMAWMwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAT7qAtmN0+ndXoMmX2FrSub\n\
        NCUjSu6L9Et+9aXgbbU9cU5dE6JTGsmTRuk3CyuUXYBSGTs1aflWwM3jPzneobNg\n\
        MAoGCCqGSM49BAMCA0cAMEQCIC9tFpJALx2nz8KOy+KNljvYDs0+xi7hiCKGBYIs\n\
        MJxDAiB7X/A1336GzRbpimf397HCoYYZakyUURStJyiIEPY9vQ==\n\
        -----END CERTIFICATE-----";

    #[tokio::test]
    async fn certificate_is_checked_for_its_issuer_its_date_and_its_address() {
        let dir = tempfile::tempdir().unwrap();
        let issue = |file: &str, year| {
            let mut params = rcgen::CertificateParams::new(["10.0.0.1".to_owned()]).unwrap();
            params.not_before = rcgen::date_time_ymd(year, 1, 1);
            let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
            let path = dir.path().join(file);
            std::fs::write(&path, certificate.pem()).unwrap();
            path
        };
        let [valid, other, future] = [issue("a", 2000), issue("b", 2000), issue("c", 3000)];
        for (cert, cacert, host, word) in [
            (&valid, Some(&*valid), "10.0.0.1", None),
            (&valid, None, "10.0.0.1", None),
            (&valid, Some(&other), "10.0.0.1", Some("CA")),
            (&valid, Some(&valid), "10.0.0.2", Some("address")),
            (&future, None, "10.0.0.1", Some("behind")),
        ] {
            let problem =
                find_certificate_problem(cert, cacert, &format!("https://{host}:2380")).await;
            assert_eq!(problem.and_then(|it| it.rsplit(' ').next()), word, "{cert:?} {host}");
        }
    }

    #[test]
    fn key_must_match_unless_the_certificate_is_x509_v1() {
        let unrelated_key = || {
            let key_pair = rcgen::KeyPair::generate().unwrap();
            private_key(key_pair.serialize_pem().as_bytes()).unwrap()
        };
        let v1_chain = parse_certificates(X509_V1_CERTIFICATE.as_bytes()).unwrap();
        assert!(pair_chain_with_key(v1_chain, unrelated_key()).is_ok(), "etcd judges it");

        let key_pair = rcgen::KeyPair::generate().unwrap();
        let certificate =
            rcgen::CertificateParams::new(Vec::new()).unwrap().self_signed(&key_pair).unwrap();
        let chain = vec![certificate.der().clone()];
        let matching_key = private_key(key_pair.serialize_pem().as_bytes()).unwrap();
        assert!(pair_chain_with_key(chain.clone(), matching_key).is_ok());
        assert!(pair_chain_with_key(chain, unrelated_key()).is_err(), "the key of another one");
    }
}
