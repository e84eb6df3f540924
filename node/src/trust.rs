//! Verifies TLS peer certificates, and reads certificate expiration times.
//!
//! The verifiers accept everything that webpki accepts. They also accept a CA certificate as a
//! peer's own certificate, if it is a configured trust anchor or is signed by one.
//!
//! `openssl req -x509` generates CA certificates that are often used as server certificates, and
//! some guides sign server certificates with `CA:TRUE`. webpki rejects these certificates, but
//! etcdctl and curl accept them. Accepting them is safe, because the holder of a CA key could issue
//! themselves a regular certificate anyway. The validity period, names and key usages are checked
//! as usual, and the handshake proves that the peer has the private key.

use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme,
};

use crate::error::{Error, TlsFilesError};

// The DER-encoded object IDs of the extended key usage extension and its usages.
const OID_EXTENDED_KEY_USAGE: &[u8] = &[0x06, 0x03, 0x55, 0x1d, 0x25];
const OID_ANY_KEY_USAGE: &[u8] = &[0x06, 0x04, 0x55, 0x1d, 0x25, 0x00];
const OID_SERVER_AUTH: &[u8] = &[0x06, 0x08, 0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x03, 0x01];
const OID_CLIENT_AUTH: &[u8] = &[0x06, 0x08, 0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x03, 0x02];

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
        usage: &[u8],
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
        is_trusted && allows_extended_key_usage(certificate.as_ref(), usage)
    }

    /// Returns `true` if `certificate` is signed by an anchor that has no name constraints.
    fn has_signed_certificate(&self, certificate: &CertificateDer<'_>) -> bool {
        let Some(signed) = CertificateSignatureParts::parse(certificate.as_ref()) else {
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
                issuer
                    .verify_signature(*algorithm, signed.tbs_certificate, signed.signature)
                    .is_ok()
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

/// Returns `true` if a certificate allows `usage`, or does not restrict its extended key usage.
///
/// Searching the raw bytes for object IDs is sufficient, because the certificate is an anchor or is
/// signed by one, so an attacker cannot choose its contents.
fn allows_extended_key_usage(certificate: &[u8], usage: &[u8]) -> bool {
    let contains_oid = |oid: &[u8]| certificate.windows(oid.len()).any(|window| window == oid);
    !contains_oid(OID_EXTENDED_KEY_USAGE) || contains_oid(usage) || contains_oid(OID_ANY_KEY_USAGE)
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
        match result {
            Err(error)
                if self.trust_anchors.accepts_despite_error(
                    &error,
                    end_entity,
                    OID_SERVER_AUTH,
                ) =>
            {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
                Ok(ServerCertVerified::assertion())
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
                if self.trust_anchors.accepts_despite_error(
                    &error,
                    end_entity,
                    OID_CLIENT_AUTH,
                ) =>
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

// DER parsing for the certificate fields that rustls does not expose: the expiration time and the
// signature.

const MAX_CERTIFICATE_FILE_BYTES: u64 = 1 << 20;

// The DER tags (X.690) of the fields that are parsed.
const DER_TAG_SEQUENCE: u8 = 0x30;
const DER_TAG_BIT_STRING: u8 = 0x03;
const DER_TAG_VERSION: u8 = 0xa0;
const DER_TAG_UTC_TIME: u8 = 0x17;
const DER_TAG_GENERALIZED_TIME: u8 = 0x18;

/// Returns the expiration time of the first certificate in a PEM file, in seconds since the Unix
/// epoch.
///
/// # Errors
/// Returns [`Error::File`] if the file cannot be read, and [`Error::Config`] if it contains no
/// certificate.
pub fn certificate_expires(path: &Path) -> Result<i64, Error> {
    let file_error = |source| Error::File { path: path.to_owned(), source };
    if path.metadata().map_err(file_error)?.len() > MAX_CERTIFICATE_FILE_BYTES {
        return Err(file_error(std::io::Error::other("the file is too large")));
    }
    let pem = std::fs::read(path).map_err(file_error)?;

    let no_certificate =
        || Error::Config { what: format!("{} does not contain a certificate", path.display()) };
    let certificate = CertificateDer::from_pem_slice(&pem).map_err(|_| no_certificate())?;
    parse_not_after(certificate.as_ref()).ok_or_else(no_certificate)
}

/// Splits off the first DER value, and returns its tag, its content and the remaining bytes.
fn split_der_value(der: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (tag, rest) = der.split_first()?;
    let (length_byte, rest) = rest.split_first()?;
    let (length, rest) = match length_byte {
        0..=0x7f => (usize::from(*length_byte), rest),
        0x81..=0x84 => {
            let (length_bytes, rest) = rest.split_at_checked(usize::from(length_byte & 0x7f))?;
            (length_bytes.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)), rest)
        }
        _ => return None,
    };
    let (content, rest) = rest.split_at_checked(length)?;
    Some((*tag, content, rest))
}

/// The signed portion of a certificate, with the issuer's signature and its algorithm.
pub(crate) struct CertificateSignatureParts<'c> {
    pub(crate) tbs_certificate: &'c [u8],
    /// An `AlgorithmIdentifier` without its tag and length.
    pub(crate) algorithm: &'c [u8],
    pub(crate) signature: &'c [u8],
}

impl<'c> CertificateSignatureParts<'c> {
    /// Splits a DER certificate into `tbsCertificate`, algorithm and signature (RFC 5280, 4.1).
    pub(crate) fn parse(certificate: &'c [u8]) -> Option<Self> {
        let (_, content, _) =
            split_der_value(certificate).filter(|(tag, ..)| *tag == DER_TAG_SEQUENCE)?;
        let (_, _, rest) = split_der_value(content)?;
        let tbs_certificate = content.get(..content.len() - rest.len())?;
        let (_, algorithm, rest) = split_der_value(rest)?;
        let (_, bits, _) = split_der_value(rest).filter(|(tag, ..)| *tag == DER_TAG_BIT_STRING)?;

        // A bit string starts with its number of unused bits, which must be 0 for a signature.
        let signature = bits.strip_prefix(&[0])?;
        Some(Self { tbs_certificate, algorithm, signature })
    }
}

/// Returns the `notAfter` time of a DER certificate, in seconds since the Unix epoch.
fn parse_not_after(certificate: &[u8]) -> Option<i64> {
    let split_tagged =
        |expected_tag, der| split_der_value(der).filter(|(tag, ..)| *tag == expected_tag);
    let (_, content, _) = split_tagged(DER_TAG_SEQUENCE, certificate)?;
    let (_, mut fields, _) = split_tagged(DER_TAG_SEQUENCE, content)?;

    // Skip the optional version, the serial number, the algorithm and the issuer (RFC 5280, 4.1).
    if let Some((_, _, after_version)) = split_tagged(DER_TAG_VERSION, fields) {
        fields = after_version;
    }
    for _ in 0..3 {
        fields = split_der_value(fields)?.2;
    }

    let (_, validity, _) = split_tagged(DER_TAG_SEQUENCE, fields)?;
    let (_, _, after_not_before) = split_der_value(validity)?;
    let (tag, not_after, _) = split_der_value(after_not_before)?;
    parse_der_time(tag, std::str::from_utf8(not_after).ok()?)
}

/// Parses `YYMMDDHHMMSSZ` (1950 to 2049) or `YYYYMMDDHHMMSSZ` into seconds since the Unix epoch.
fn parse_der_time(tag: u8, text: &str) -> Option<i64> {
    let digits = text.strip_suffix('Z').filter(|text| text.bytes().all(|b| b.is_ascii_digit()))?;
    let (year, rest) = match tag {
        DER_TAG_UTC_TIME if digits.len() == 12 => {
            let year: i64 = digits.get(..2)?.parse().ok()?;
            (if year < 50 { 2000 + year } else { 1900 + year }, digits.get(2..)?)
        }
        DER_TAG_GENERALIZED_TIME if digits.len() == 14 => {
            (digits.get(..4)?.parse().ok()?, digits.get(4..)?)
        }
        _ => return None,
    };

    let two_digits = |offset: usize| rest.get(offset..offset + 2)?.parse::<i64>().ok();
    let month = two_digits(0)?;
    let day = two_digits(2)?;
    let seconds = two_digits(4)? * 3600 + two_digits(6)? * 60 + two_digits(8)?;
    Some(days_since_epoch(year, month, day) * 86_400 + seconds)
}

/// Returns the number of days from the Unix epoch to a Gregorian date.
const fn days_since_epoch(year: i64, month: i64, day: i64) -> i64 {
    // Count years from March, so that the leap day is the last day of the year. An era is the
    // 400-year cycle of the calendar.
    let year = if month <= 2 { year - 1 } else { year };
    let era = year.div_euclid(400);
    let year_of_era = year.rem_euclid(400);
    let months_since_march = (month + 9) % 12;
    let day_of_year = (153 * months_since_march + 2) / 5 + day - 1;

    era * 146_097 + year_of_era * 365 + year_of_era / 4 - year_of_era / 100 + day_of_year - 719_468
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{
        BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose as Purpose, GeneralSubtree,
        IsCa, Issuer, KeyPair, NameConstraints,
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
    fn expiration_is_parsed_for_any_century_and_corrupt_der_does_not_panic() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("one.pem");
        let cases = [((2027, 1, 1), 1_798_761_600), ((2028, 2, 29), 1_835_395_200)];
        for ((year, month, day), expected) in
            cases.into_iter().chain([((2075, 12, 31), 3_344_976_000), ((1970, 1, 1), 0)])
        {
            let mut params = CertificateParams::new(vec!["a".to_owned()]).unwrap();
            params.not_before = rcgen::date_time_ymd(1960, 1, 1);
            params.not_after = rcgen::date_time_ymd(year, month, day);
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            std::fs::write(&path, certificate.pem()).unwrap();
            assert_eq!(certificate_expires(&path).unwrap(), expected, "{year}");

            let der = certificate.der().to_vec();
            for offset in 0..der.len() {
                let mut corrupt = der.clone();
                corrupt[offset] ^= 0xff;
                let _ = (parse_not_after(&corrupt), parse_not_after(&der[..offset]));
                let _ = (
                    CertificateSignatureParts::parse(&corrupt),
                    CertificateSignatureParts::parse(&der[..offset]),
                );
            }
        }

        std::fs::write(&path, "hello").unwrap();
        assert!(certificate_expires(&path).is_err());
    }
}
