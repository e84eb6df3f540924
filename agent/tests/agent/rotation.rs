//! Tests certificate renewal while the admin API is serving over TCP.

use std::path::Path;

use etcdr_agent::admin::{Client, Credentials, Refresh};
use etcdr_schemas::config::AdminConfig;

use crate::admin::{issue_credentials, start_server};

fn install_credentials(from: &Credentials, dir: &Path) {
    for (file, name) in [(&from.cacert, "ca"), (&from.cert, "cert"), (&from.key, "key")] {
        std::fs::copy(file.as_ref().unwrap(), dir.join(name)).unwrap();
    }
}

async fn request_status(address: &str, credentials: &Credentials) -> Result<(), String> {
    let client = Client::connect(address, credentials).await.map_err(|error| error.to_string())?;
    client.status(Refresh::Nothing).await.map(drop).map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn renewed_certificates_apply_immediately_and_old_ones_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let old = issue_credentials(dir.path(), "old");
    let new = issue_credentials(dir.path(), "new");
    install_credentials(&old, dir.path());

    let path_string = |name: &str| Some(dir.path().join(name).display().to_string());
    let config = AdminConfig {
        listen: "127.0.0.1:0".into(),
        cacert: path_string("ca"),
        cert: path_string("cert"),
        key: path_string("key"),
    };
    let server = start_server(&config);
    let address = format!("https://{}", server.address);

    let old_client = Client::connect(&address, &old).await.unwrap();
    old_client.status(Refresh::Nothing).await.unwrap();
    request_status(&address, &new).await.expect_err("nobody knows the new authority yet");

    // Simulate a renewal in progress: first a certificate with the wrong key, then an empty key
    // file.
    std::fs::copy(new.cert.as_ref().unwrap(), dir.path().join("cert")).unwrap();
    request_status(&address, &old).await.expect("the old ones stay while the new ones do not fit");
    std::fs::write(dir.path().join("key"), "").unwrap();
    request_status(&address, &old).await.expect("and while one of them is empty");

    install_credentials(&new, dir.path());
    request_status(&address, &new).await.expect("the new ones are shown and believed");
    request_status(&address, &old).await.expect_err("the old authority counts no more");
    // This client trusts the agent, but presents a certificate signed by the old CA.
    let stale = Credentials { cacert: new.cacert.clone(), ..old.clone() };
    request_status(&address, &stale).await.expect_err("its certificate is of the old authority");
    old_client.status(Refresh::Nothing).await.expect("a connection that stands is not cut");
    server.stop().await;
}

/// Both sides use one certificate that is its own CA, as `openssl req -x509` generates.
#[tokio::test(flavor = "multi_thread")]
async fn self_signed_certificate_is_accepted_only_if_configured_as_the_ca() {
    let dir = tempfile::tempdir().unwrap();
    let self_signed = |name: &str| {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, "agent");
        let cert = params.self_signed(&key).unwrap();
        let path = |kind: &str| dir.path().join(format!("{name}.{kind}"));
        std::fs::write(path("pem"), cert.pem()).unwrap();
        std::fs::write(path("key"), key.serialize_pem()).unwrap();
        Credentials { cacert: Some(path("pem")), cert: Some(path("pem")), key: Some(path("key")) }
    };
    let own = self_signed("own");
    let other = self_signed("other");

    let path_string =
        |file: &Option<std::path::PathBuf>| file.as_ref().map(|path| path.display().to_string());
    let config = AdminConfig {
        listen: "127.0.0.1:0".into(),
        cacert: path_string(&own.cacert),
        cert: path_string(&own.cert),
        key: path_string(&own.key),
    };
    let server = start_server(&config);
    let address = format!("https://{}", server.address);

    request_status(&address, &own).await.expect("it is the given one on both sides");
    let untrusted_client = Credentials { cacert: own.cacert.clone(), ..other.clone() };
    request_status(&address, &untrusted_client)
        .await
        .expect_err("the agent was not given this one");
    let wrong_server_ca = Credentials { cacert: other.cacert.clone(), ..own.clone() };
    request_status(&address, &wrong_server_ca)
        .await
        .expect_err("the caller was not given this one");
    server.stop().await;
}
