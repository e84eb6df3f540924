//! Reads the fields of an X.509 certificate that rustls does not expose (RFC 5280, section 4.1).

use std::net::IpAddr;
use std::path::Path;

use der::asn1::{AnyRef, BitStringRef, GeneralizedTime, ObjectIdentifier, UtcTime};
use der::{Decode as _, Encode as _, Tag, TagNumber, Tagged as _};
use etcdr_schemas::{file_watch, key_text};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::error::Error;

const MAX_CERTIFICATE_FILE_BYTES: u64 = 1 << 20;

const SUBJECT_ALT_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.17");
const EXTENDED_KEY_USAGE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.37");
const ANY_KEY_USAGE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.37.0");
pub(crate) const SERVER_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1");
pub(crate) const CLIENT_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.2");

const VERSION_TAG: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(0) };
const EXTENSIONS_TAG: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(3) };
const DNS_NAME_TAG: Tag = Tag::ContextSpecific { constructed: false, number: TagNumber(2) };
const IP_ADDRESS_TAG: Tag = Tag::ContextSpecific { constructed: false, number: TagNumber(7) };

/// A certificate. Each field is decoded only when it is needed, so that an unusual value in one
/// field does not hide the others.
pub(crate) struct Certificate<'a> {
    /// The encoded `tbsCertificate`, which the signature covers.
    pub(crate) signed_data: Vec<u8>,
    /// An `AlgorithmIdentifier` without its tag and length.
    pub(crate) algorithm: &'a [u8],
    pub(crate) signature: &'a [u8],
    /// The fields of `tbsCertificate`, from the serial number on.
    fields: Vec<AnyRef<'a>>,
}

impl<'a> Certificate<'a> {
    pub(crate) fn parse(der: &'a [u8]) -> Option<Self> {
        let [signed, algorithm, signature] = *Vec::<AnyRef<'a>>::from_der(der).ok()? else {
            return None;
        };
        let mut fields = elements(signed)?;
        fields.retain(|field| field.tag() != VERSION_TAG);
        Some(Self {
            signed_data: signed.to_der().ok()?,
            algorithm: algorithm.value(),
            signature: signature.decode_as::<BitStringRef<'a>>().ok()?.as_bytes()?,
            fields,
        })
    }

    /// Returns the expiration time, in seconds since the Unix epoch.
    pub(crate) fn not_after(&self) -> Option<i64> {
        let time = *elements(*self.fields.get(3)?)?.get(1)?;
        let since_epoch = match time.tag() {
            Tag::UtcTime => time.decode_as::<UtcTime>().ok()?.to_unix_duration(),
            _ => time.decode_as::<GeneralizedTime>().ok()?.to_unix_duration(),
        };
        since_epoch.as_secs().try_into().ok()
    }

    /// Returns `true` if the certificate allows `usage`, or has no extended key usage.
    pub(crate) fn allows_usage(&self, usage: ObjectIdentifier) -> bool {
        let is_allowed = |listed: &AnyRef<'_>| {
            [usage, ANY_KEY_USAGE].iter().any(|usage| listed.value() == usage.as_bytes())
        };
        self.extension(EXTENDED_KEY_USAGE).is_none_or(|usages| usages.iter().any(is_allowed))
    }

    /// Returns `true` if `name` is one of the certificate's DNS names, without expanding wildcards.
    pub(crate) fn lists_dns_name(&self, name: &str) -> bool {
        self.extension(SUBJECT_ALT_NAME).unwrap_or_default().iter().any(|listed| {
            listed.tag() == DNS_NAME_TAG && listed.value().eq_ignore_ascii_case(name.as_bytes())
        })
    }

    /// Returns the elements of an extension whose value is a sequence. An invalid one has none.
    fn extension(&self, id: ObjectIdentifier) -> Option<Vec<AnyRef<'a>>> {
        let field = self.fields.iter().find(|field| field.tag() == EXTENSIONS_TAG)?;
        let Ok(extensions) = Vec::<Vec<AnyRef<'a>>>::from_der(field.value()) else {
            return Some(Vec::new());
        };
        let has_id = |parts: &Vec<AnyRef<'a>>| {
            parts.first().is_some_and(|first| first.value() == id.as_bytes())
        };
        let value = extensions.into_iter().find(has_id)?.pop()?;
        Some(Vec::from_der(value.value()).unwrap_or_default())
    }
}

fn elements(sequence: AnyRef<'_>) -> Option<Vec<AnyRef<'_>>> {
    sequence.decode_as().ok()
}

/// The time and the names for which a certificate is valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateScope {
    /// The expiration time, in seconds since the Unix epoch.
    pub expires_at: i64,
    /// The DNS names and the IP addresses among its subject alternative names.
    pub names: Vec<String>,
}

impl CertificateScope {
    /// Reads the first certificate in PEM text. Returns `None` if there is none.
    #[must_use]
    pub fn from_pem(pem: &[u8]) -> Option<Self> {
        let der = CertificateDer::from_pem_slice(key_text::key(pem).as_bytes()).ok()?;
        let certificate = Certificate::parse(&der)?;
        let names = certificate.extension(SUBJECT_ALT_NAME).unwrap_or_default();
        Some(Self {
            expires_at: certificate.not_after()?,
            names: names.into_iter().filter_map(format_name).collect(),
        })
    }
}

fn format_name(name: AnyRef<'_>) -> Option<String> {
    let bytes = name.value();
    match name.tag() {
        DNS_NAME_TAG => String::from_utf8(bytes.to_vec()).ok(),
        IP_ADDRESS_TAG => {
            let version_4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let version_6 = <[u8; 16]>::try_from(bytes).map(IpAddr::from);
            Some(version_4.or(version_6).ok()?.to_string())
        }
        _ => None,
    }
}

/// Returns the expiration time of the first certificate in a PEM file, in seconds since the Unix
/// epoch.
///
/// # Errors
/// Returns [`Error::File`] if the file cannot be read, and [`Error::Config`] if it contains no
/// certificate.
pub fn certificate_expires(path: &Path) -> Result<i64, Error> {
    let file_error = |source| Error::File { path: path.to_owned(), source };
    let pem = file_watch::read(path, MAX_CERTIFICATE_FILE_BYTES + 1).map_err(file_error)?;
    if pem.len() as u64 > MAX_CERTIFICATE_FILE_BYTES {
        return Err(file_error(std::io::Error::other("the file is too large")));
    }

    let no_certificate =
        || Error::Config { what: format!("{} does not contain a certificate", path.display()) };
    CertificateScope::from_pem(&pem).map(|scope| scope.expires_at).ok_or_else(no_certificate)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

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
                assert!(Certificate::parse(&der[..offset]).is_none());
                let mut corrupt = der.clone();
                corrupt[offset] ^= 0xff;
                let _ = Certificate::parse(&corrupt).map(|it| {
                    (it.not_after(), it.allows_usage(SERVER_AUTH), it.lists_dns_name("a"))
                });
            }
        }

        std::fs::write(&path, "hello").unwrap();
        assert!(certificate_expires(&path).is_err());
    }
}
