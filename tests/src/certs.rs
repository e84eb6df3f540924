//! Certificates for the TLS tests, generated on every run.

use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use tempfile::TempDir;

/// The PEM files of a certificate and its private key.
#[derive(Debug, Clone)]
pub struct CertKeyPair {
    /// The path of the certificate.
    pub cert: PathBuf,
    /// The path of the private key.
    pub key: PathBuf,
}

/// A CA with server and client certificates, and a second, untrusted CA.
#[derive(Debug)]
pub struct Certs {
    dir: TempDir,
    /// The certificate of the CA that issued the server and client certificates.
    pub ca: PathBuf,
    /// The certificate of an unrelated CA.
    pub wrong_ca: PathBuf,
    /// A server certificate for `localhost` and `127.0.0.1`.
    pub server: CertKeyPair,
    /// A valid client certificate.
    pub client: CertKeyPair,
    /// An expired client certificate.
    pub expired_client: CertKeyPair,
}

impl Certs {
    /// Generates the certificates in a temporary directory.
    ///
    /// # Panics
    /// Panics if a certificate cannot be generated or written.
    #[must_use]
    pub fn new() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (issuer, ca) = generate_ca(dir.path(), "ca");
        let (_, wrong_ca) = generate_ca(dir.path(), "wrong-ca");

        Self {
            ca,
            wrong_ca,
            server: issue_certificate(dir.path(), "server", &issuer, false),
            client: issue_certificate(dir.path(), "client", &issuer, false),
            expired_client: issue_certificate(dir.path(), "expired", &issuer, true),
            dir,
        }
    }

    /// Generates a self-signed CA certificate, as `openssl req -x509` does.
    ///
    /// # Panics
    /// Panics if the certificate cannot be generated or written.
    #[must_use]
    pub fn self_signed(&self) -> CertKeyPair {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).expect("names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "etcd");

        let cert = params.self_signed(&key).expect("a certificate");
        write_pem_files(self.dir.path(), "self", &cert.pem(), &key)
    }

    /// Returns the directory that contains the certificates and keys.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }
}

impl Default for Certs {
    fn default() -> Self {
        Self::new()
    }
}

/// Generates a CA, and returns its issuer and the path of its certificate.
fn generate_ca(dir: &Path, name: &str) -> (Issuer<'static, KeyPair>, PathBuf) {
    let key = KeyPair::generate().expect("a key");
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    params.distinguished_name.push(DnType::CommonName, format!("test {name}"));

    let cert = params.self_signed(&key).expect("a certificate");
    let path = dir.join(format!("{name}.pem"));
    std::fs::write(&path, cert.pem()).expect("a file");
    (Issuer::new(params, key), path)
}

fn issue_certificate(
    dir: &Path,
    name: &str,
    issuer: &Issuer<'static, KeyPair>,
    is_expired: bool,
) -> CertKeyPair {
    let key = KeyPair::generate().expect("a key");
    let names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    let mut params = CertificateParams::new(names).expect("names");
    params.distinguished_name.push(DnType::CommonName, name);
    // etcd's gRPC gateway uses the server certificate as a client certificate.
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    if is_expired {
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(2021, 1, 1);
    }

    let cert = params.signed_by(&key, issuer).expect("a certificate");
    write_pem_files(dir, name, &cert.pem(), &key)
}

fn write_pem_files(dir: &Path, name: &str, cert: &str, key: &KeyPair) -> CertKeyPair {
    let pair =
        CertKeyPair { cert: dir.join(format!("{name}.pem")), key: dir.join(format!("{name}.key")) };
    std::fs::write(&pair.cert, cert).expect("a file");
    std::fs::write(&pair.key, key.serialize_pem()).expect("a file");
    pair
}
