//! Verifies TLS peer certificates.
//!
//! The verifiers accept everything that webpki accepts. They also accept a CA certificate as a
//! peer's own certificate, if it is a configured trust anchor or is signed by one.
//!
//! `openssl req -x509` generates CA certificates that are often used as server certificates, and
//! some guides sign server certificates with `CA:TRUE`. webpki rejects these certificates, but
//! etcdctl and curl accept them. Accepting them is safe, because the holder of a CA key could issue
//! themselves a regular certificate anyway. The validity period, names and key usages are checked
//! as usual, and the handshake proves that the peer has the private key.
//!
//! Like Go, the server verifier also accepts a wildcard directly above the last label, such as
//! `*.etcd` for the pods behind a headless Service.

use std::sync::Arc;

use der::asn1::ObjectIdentifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme,
};

use crate::certificate::{CLIENT_AUTH, Certificate, SERVER_AUTH};
use crate::error::TlsFilesError;

/// Creates a verifier that checks server certificates against `anchors`.
///
/// # Errors
/// Returns an error if `anchors` is empty or contains an unusable certificate.
pub(crate) fn server_cert_verifier(
    anchors: Vec<CertificateDer<'static>>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, TlsFilesError> {
    let mut roots = RootCertStore::empty();
    for anchor in &anchors {
        roots.add(anchor.clone())?;
    }
    server_cert_verifier_with_roots(roots, anchors, provider)
}

/// Creates a verifier that checks server certificates against `roots`. Only `anchors`, which are
/// among them, may have issued a CA certificate to a server.
pub(crate) fn server_cert_verifier_with_roots(
    roots: RootCertStore,
    anchors: Vec<CertificateDer<'static>>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, TlsFilesError> {
    let standard = WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(provider));
    Ok(Arc::new(ServerCertificateVerifier {
        webpki_verifier: standard.build()?,
        trust_anchors: TrustAnchors::new(anchors, provider),
    }))
}

/// Creates a verifier that requires a client certificate and checks it against `anchors`.
///
/// # Errors
/// Returns an error if `anchors` contains no usable certificate.
pub fn client_cert_verifier(
    anchors: Vec<CertificateDer<'static>>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, TlsFilesError> {
    let mut roots = RootCertStore::empty();
    // Skip unparsable certificates, so that one outdated CA in a bundle does not lock out all
    // clients.
    roots.add_parsable_certificates(anchors.clone());

    let standard = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(provider));
    Ok(Arc::new(ClientCertificateVerifier {
        webpki_verifier: standard.build()?,
        trust_anchors: TrustAnchors::new(anchors, provider),
    }))
}

/// The configured trust anchors, and the signature algorithms available for verification.
#[derive(Debug)]
struct TrustAnchors {
    anchors: Vec<CertificateDer<'static>>,
    algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
}

impl TrustAnchors {
    fn new(anchors: Vec<CertificateDer<'static>>, provider: &CryptoProvider) -> Self {
        Self { anchors, algorithms: provider.signature_verification_algorithms.all }
    }

    /// Returns `true` if `certificate` should be accepted for `usage` even though webpki rejected
    /// it with `error`.
    ///
    /// An unknown issuer is accepted if the certificate is itself an anchor. A CA certificate is
    /// accepted if it is an anchor or is signed by one. webpki checks the validity period before it
    /// reports either error, but may not have reached the key usages, so they are checked here.
    fn accepts_despite_error(
        &self,
        error: &rustls::Error,
        certificate: &CertificateDer<'_>,
        usage: ObjectIdentifier,
    ) -> bool {
        let rustls::Error::InvalidCertificate(reason) = error else { return false };

        let is_anchor =
            || self.anchors.iter().any(|anchor| anchor.as_ref() == certificate.as_ref());
        let is_trusted = match reason {
            CertificateError::UnknownIssuer => is_anchor(),
            reason if is_ca_as_end_entity_error(reason) => {
                is_anchor() || self.has_signed_certificate(certificate)
            }
            _ => false,
        };
        is_trusted && Certificate::parse(certificate).is_some_and(|it| it.allows_usage(usage))
    }

    /// Returns `true` if `certificate` is signed by an anchor that has no name constraints.
    fn has_signed_certificate(&self, certificate: &CertificateDer<'_>) -> bool {
        let Some(signed) = Certificate::parse(certificate) else {
            return false;
        };
        let matches_algorithm = |algorithm: &&&dyn SignatureVerificationAlgorithm| {
            algorithm.signature_alg_id().as_ref() == signed.algorithm
        };

        self.anchors.iter().any(|anchor| {
            let has_name_constraints = webpki::anchor_from_trusted_cert(anchor)
                .is_ok_and(|anchor| anchor.name_constraints.is_some());
            let Ok(issuer) = webpki::EndEntityCert::try_from(anchor) else { return false };

            let verifies_signature = |algorithm: &&dyn SignatureVerificationAlgorithm| {
                issuer.verify_signature(*algorithm, &signed.signed_data, signed.signature).is_ok()
            };
            !has_name_constraints
                && self.algorithms.iter().filter(matches_algorithm).any(verifies_signature)
        })
    }
}

/// Returns `true` if a certificate was rejected for being a CA certificate.
pub(crate) fn is_ca_as_end_entity_error(reason: &CertificateError) -> bool {
    matches!(as_webpki_error(reason), Some(webpki::Error::CaUsedAsEndEntity))
}

/// Returns `true` if a certificate was rejected for using X.509 version 1.
pub(crate) fn is_x509_v1_error(reason: &CertificateError) -> bool {
    matches!(as_webpki_error(reason), Some(webpki::Error::UnsupportedCertVersion))
}

fn as_webpki_error(reason: &CertificateError) -> Option<&webpki::Error> {
    let CertificateError::Other(other) = reason else { return None };
    other.0.downcast_ref()
}

/// The error for a server key that is too short to verify a handshake signature.
#[derive(Debug, thiserror::Error)]
#[error("cannot verify the server's handshake signature")]
struct ServerKeyTooShortError;

/// Returns `true` if a server certificate was rejected because its key is too short.
pub(crate) fn is_short_key_error(reason: &CertificateError) -> bool {
    matches!(reason, CertificateError::Other(other) if other.0.is::<ServerKeyTooShortError>())
}

/// Reports a bad handshake signature as [`ServerKeyTooShortError`]. Go's TLS accepts 1024-bit RSA
/// keys, but rustls cannot verify signatures from keys shorter than 2048 bits.
fn map_short_key_error<T>(result: Result<T, rustls::Error>) -> Result<T, rustls::Error> {
    result.map_err(|error| match error {
        rustls::Error::InvalidCertificate(CertificateError::BadSignature) => {
            CertificateError::Other(rustls::OtherError(Arc::new(ServerKeyTooShortError))).into()
        }
        other => other,
    })
}

/// Returns `true` if `error` rejects only the name, and a wildcard such as `*.etcd` matches it.
/// rustls checks the name last, after the chain and its name constraints.
fn matches_short_wildcard(
    error: &rustls::Error,
    certificate: &CertificateDer<'_>,
    name: &ServerName<'_>,
) -> bool {
    use CertificateError::{NotValidForName, NotValidForNameContext};
    let (rustls::Error::InvalidCertificate(reason), ServerName::DnsName(name)) = (error, name)
    else {
        return false;
    };
    let name = name.as_ref().strip_suffix('.').unwrap_or(name.as_ref());
    let Some((_, parent)) = name.split_once('.') else { return false };

    matches!(reason, NotValidForName | NotValidForNameContext { .. })
        && Certificate::parse(certificate)
            .is_some_and(|it| it.lists_dns_name(&format!("*.{parent}")))
}

/// The standard server verifier, extended with [`TrustAnchors::accepts_despite_error`].
#[derive(Debug)]
struct ServerCertificateVerifier {
    webpki_verifier: Arc<WebPkiServerVerifier>,
    trust_anchors: TrustAnchors,
}

impl ServerCertVerifier for ServerCertificateVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let result = self.webpki_verifier.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        );
        let result = match result {
            Err(error)
                if self.trust_anchors.accepts_despite_error(&error, end_entity, SERVER_AUTH) =>
            {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)
            }
            result => result.map(drop),
        };
        match result {
            Err(error) if !matches_short_wildcard(&error, end_entity, server_name) => Err(error),
            _ => Ok(ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        map_short_key_error(self.webpki_verifier.verify_tls12_signature(message, cert, dss))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        map_short_key_error(self.webpki_verifier.verify_tls13_signature(message, cert, dss))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki_verifier.supported_verify_schemes()
    }
}

/// A verifier that accepts every server. It does not check the handshake signature either, which
/// proves nothing about a key that nobody vouches for.
#[derive(Debug)]
pub(crate) struct AnyServer(pub(crate) WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

/// The standard client verifier, extended with [`TrustAnchors::accepts_despite_error`].
#[derive(Debug)]
struct ClientCertificateVerifier {
    webpki_verifier: Arc<dyn ClientCertVerifier>,
    trust_anchors: TrustAnchors,
}

impl ClientCertVerifier for ClientCertificateVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.webpki_verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        match self.webpki_verifier.verify_client_cert(end_entity, intermediates, now) {
            Err(error)
                if self.trust_anchors.accepts_despite_error(&error, end_entity, CLIENT_AUTH) =>
            {
                Ok(ClientCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.webpki_verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.webpki_verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki_verifier.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{
        BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose as Purpose, GeneralSubtree,
        IsCa, Issuer, KeyPair, NameConstraints, SanType,
    };

    use super::*;

    /// Returns a self-signed CA certificate for 127.0.0.1 that is valid in 2026, as modified by
    /// `customize`.
    fn self_signed(customize: impl FnOnce(&mut CertificateParams)) -> CertificateDer<'static> {
        let params = ca_params(customize);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    fn ca_params(customize: impl FnOnce(&mut CertificateParams)) -> CertificateParams {
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = rcgen::date_time_ymd(2026, 1, 1);
        params.not_after = rcgen::date_time_ymd(2027, 1, 1);
        customize(&mut params);
        params
    }

    /// Returns a CA certificate, and a second certificate signed by that CA.
    fn ca_and_certificate(
        customize_ca: impl FnOnce(&mut CertificateParams),
        customize: impl FnOnce(&mut CertificateParams),
    ) -> (CertificateDer<'static>, CertificateDer<'static>) {
        let ca_key = KeyPair::generate().unwrap();
        let issuer_params = ca_params(customize_ca);
        let anchor = issuer_params.self_signed(&ca_key).unwrap().der().clone();

        let key = KeyPair::generate().unwrap();
        let issuer = Issuer::new(issuer_params, ca_key);
        let certificate = ca_params(customize).signed_by(&key, &issuer).unwrap();
        (anchor, certificate.der().clone())
    }

    #[test]
    fn ca_certificate_signed_by_an_anchor_is_accepted() {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let valid_host = "127.0.0.1";
        let wrong_host = "127.0.0.2";
        let (anchor, trusted) = ca_and_certificate(|_| (), |_| ());
        let (_, untrusted) = ca_and_certificate(|_| (), |_| ());
        let for_clients = |params: &mut CertificateParams| {
            params.extended_key_usages = vec![Purpose::ClientAuth];
        };
        let (client_ca, client) = ca_and_certificate(|_| (), for_clients);
        let constrain_names = |params: &mut CertificateParams| {
            let permitted_subtrees = vec![GeneralSubtree::DnsName("example.org".to_owned())];
            let constraints = NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() };
            params.name_constraints = Some(constraints);
        };
        let (constrained_ca, outside_constraints) = ca_and_certificate(constrain_names, |_| ());

        let anchors = vec![anchor, client_ca, constrained_ca];
        let server_verifier = server_cert_verifier(anchors.clone(), &provider).unwrap();
        let client_verifier = client_cert_verifier(anchors, &provider).unwrap();

        type Case<'a> = (&'a str, &'a CertificateDer<'static>, &'a str, u64, bool, bool);
        let cases: [Case<'_>; 7] = [
            ("signed by the given one", &trusted, valid_host, IN_2026, true, true),
            ("expired", &trusted, valid_host, IN_2027, false, false),
            ("not valid yet", &trusted, valid_host, IN_2025, false, false),
            ("for another name", &trusted, wrong_host, IN_2026, false, true),
            ("signed by somebody else", &untrusted, valid_host, IN_2026, false, false),
            ("for clients", &client, valid_host, IN_2026, false, true),
            (
                "signed by one that may not sign it",
                &outside_constraints,
                valid_host,
                IN_2026,
                false,
                false,
            ),
        ];
        for (name, certificate, host, days, valid_as_server, valid_as_client) in cases {
            let host = ServerName::try_from(host).unwrap();
            let result =
                server_verifier.verify_server_cert(certificate, &[], &host, &[], time_at_day(days));
            assert_eq!(result.is_ok(), valid_as_server, "{name}, as a server: {result:?}");
            let result = client_verifier.verify_client_cert(certificate, &[], time_at_day(days));
            assert_eq!(result.is_ok(), valid_as_client, "{name}, as a client: {result:?}");
        }
    }

    /// Returns the time that is `days` days after the Unix epoch.
    fn time_at_day(days: u64) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(days * 86400))
    }

    const IN_2025: u64 = 20_000;
    const IN_2026: u64 = 20_600;
    const IN_2027: u64 = 20_900;

    #[test]
    fn anchor_is_accepted_only_for_its_validity_period_name_and_usage() {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let ca = self_signed(|_| ());
        let valid_host = "127.0.0.1";
        let wrong_host = "127.0.0.2";
        let with_purpose =
            |purpose: Purpose| self_signed(|params| params.extended_key_usages = vec![purpose]);
        let server = with_purpose(Purpose::ServerAuth);
        let client = with_purpose(Purpose::ClientAuth);
        let any = with_purpose(Purpose::Any);
        let no_ca = self_signed(|params| params.is_ca = IsCa::NoCa);
        let unlisted = self_signed(|_| ());

        type Case<'a> = (&'a str, &'a CertificateDer<'static>, &'a str, u64, bool);
        let cases: [Case<'_>; 10] = [
            ("an authority", &ca, valid_host, IN_2026, true),
            ("expired", &ca, valid_host, IN_2027, false),
            ("not valid yet", &ca, valid_host, IN_2025, false),
            ("for another name", &ca, wrong_host, IN_2026, false),
            ("not the one that is given", &unlisted, valid_host, IN_2026, false),
            ("for servers", &server, valid_host, IN_2026, true),
            ("for all uses", &any, valid_host, IN_2026, true),
            ("for clients", &client, valid_host, IN_2026, false),
            ("no authority", &no_ca, valid_host, IN_2026, true),
            ("no authority, expired", &no_ca, valid_host, IN_2027, false),
        ];

        let anchors = [&ca, &server, &client, &any, &no_ca].map(Clone::clone).to_vec();
        let server_verifier = server_cert_verifier(anchors.clone(), &provider).unwrap();
        for (name, certificate, host, days, is_valid) in cases {
            let host = ServerName::try_from(host).unwrap();
            let result =
                server_verifier.verify_server_cert(certificate, &[], &host, &[], time_at_day(days));
            assert_eq!(result.is_ok(), is_valid, "{name}: {result:?}");
        }

        // Storage clients use the standard verifier. It must accept a self-signed non-CA
        // certificate, which etcdr recommends for storage backends.
        let mut roots = RootCertStore::empty();
        roots.add(no_ca.clone()).unwrap();
        let standard = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone());
        let host = ServerName::try_from(valid_host).unwrap();
        let result = standard.build().unwrap().verify_server_cert(
            &no_ca,
            &[],
            &host,
            &[],
            time_at_day(IN_2026),
        );
        assert!(result.is_ok(), "{result:?}");

        let client_verifier = client_cert_verifier(anchors, &provider).unwrap();
        let cases: [(&str, &CertificateDer<'static>, u64, bool); 6] = [
            ("an authority", &ca, IN_2026, true),
            ("expired", &ca, IN_2027, false),
            ("not the one that is given", &unlisted, IN_2026, false),
            ("for clients", &client, IN_2026, true),
            ("for servers", &server, IN_2026, false),
            ("no authority, not valid yet", &no_ca, IN_2025, false),
        ];
        for (name, certificate, days, is_valid) in cases {
            let result = client_verifier.verify_client_cert(certificate, &[], time_at_day(days));
            assert_eq!(result.is_ok(), is_valid, "{name}: {result:?}");
        }
    }

    #[test]
    fn wildcard_matches_exactly_one_label_of_a_trusted_certificate() {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let cases = [
            ("*.etcd", "member0.etcd", "", true),
            ("*.ETCD", "Member0.etcd.", "", true),
            ("*.etcd", "member0.etcd", "is a CA", true),
            ("*.etcd.svc", "member0.etcd.svc", "", true),
            ("*.etcd", "etcd", "", false),
            ("*.etcd", "a.member0.etcd", "", false),
            ("*.etcd", "member0.other", "", false),
            ("m*.etcd", "member0.etcd", "", false),
            ("*", "etcd", "", false),
            ("*.*", "member0.etcd", "", false),
            ("*.0.0.1", "127.0.0.1", "", false),
            ("*.etcd", "member0.etcd", "expired", false),
            ("*.etcd", "member0.etcd", "untrusted", false),
            ("*.etcd", "member0.etcd", "for clients", false),
            ("*.etcd", "member0.etcd", "not permitted", false),
            ("*.etcd", "member0.etcd", "excluded", false),
        ];
        for (pattern, host, defect, is_valid) in cases {
            let subtree = |name: &str, applies: bool| {
                Vec::from_iter(applies.then(|| GeneralSubtree::DnsName(name.to_owned())))
            };
            let constrain = |params: &mut CertificateParams| {
                params.distinguished_name.push(rcgen::DnType::CommonName, "CA");
                params.name_constraints = Some(NameConstraints {
                    permitted_subtrees: subtree("example.org", defect == "not permitted"),
                    excluded_subtrees: subtree("etcd", defect == "excluded"),
                });
            };
            let (mut anchor, certificate) = ca_and_certificate(constrain, |params| {
                params.subject_alt_names = vec![SanType::DnsName(pattern.try_into().unwrap())];
                if defect != "is a CA" {
                    params.is_ca = IsCa::NoCa;
                }
                if defect == "for clients" {
                    params.extended_key_usages = vec![Purpose::ClientAuth];
                }
            });
            if defect == "untrusted" {
                anchor = self_signed(constrain);
            }

            let now = time_at_day(if defect == "expired" { IN_2027 } else { IN_2026 });
            let name = ServerName::try_from(host).unwrap();
            let verifier = server_cert_verifier(vec![anchor], &provider).unwrap();
            let result = verifier.verify_server_cert(&certificate, &[], &name, &[], now);
            assert_eq!(result.is_ok(), is_valid, "{pattern} for {host}, {defect}: {result:?}");
        }
    }
}
