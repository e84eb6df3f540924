//! Tests that every kind of key, certificate and credentials file survives an editor.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::certs::Certs;
use etcdr_tests::etcd::{Cluster, ClusterSettings, free_port};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::s3::S3Server;
use etcdr_tests::versions;
use serde_json::json;

/// A function that returns the bytes that a program saves for a text.
type Editor = fn(&str) -> Vec<u8>;

const NOTEPAD: Editor = |text| format!("\u{feff}{}", text.replace('\n', "\r\n")).into_bytes();
const POWERSHELL: Editor = |text| {
    let text = String::from_utf8(NOTEPAD(text)).unwrap();
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
};
const PASTED: Editor = |text| format!("\n\n {}", text.replace('\n', "  \n\n\u{a0}\t")).into_bytes();

/// Saves `text` as `name` with `editor`, and returns the path.
fn write(backup: &BackupFixture, editor: Editor, name: &str, text: &str) -> String {
    let path = backup.path(&format!("edited-{name}"));
    fs::write(&path, editor(text)).unwrap();
    path
}

/// Saves a copy of `file` with `editor`, and returns its path.
fn edit(backup: &BackupFixture, editor: Editor, file: impl AsRef<Path>) -> String {
    let file = backup.dir().join(file);
    let name = file.file_name().unwrap().to_str().unwrap();
    write(backup, editor, name, &fs::read_to_string(&file).unwrap())
}

#[test]
fn edited_keys_certificates_and_credentials_are_read() {
    let certs = Certs::new();
    let s3 = S3Server::start_with(Arc::new(|_, _| None), Some(&certs.server));
    let variables = s3.env(&s3.address);
    let credentials: Vec<_> = variables.iter().map(|(name, it)| format!("{name}={it}\n")).collect();

    let mut backup = BackupFixture::without_repository();
    backup.unset_env("ETCDR_REPOSITORY");
    backup.unset_env("ETCDR_IDENTITY");
    // If the credentials file were not read, requests would still go to this server.
    for (name, value) in &variables {
        backup.set_env(name, if name.contains("SECRET") { "wrong" } else { value });
    }
    let settings = ClusterSettings::mutual_tls(&certs);
    let cluster =
        Cluster::with_settings(versions::newest(), 1, &backup.dir().join("live"), settings);
    for line in ["user add root:hush", "user grant-role root root", "auth enable"] {
        cluster.ctl(&line.split(' ').collect::<Vec<_>>());
    }

    // Leading spaces and blank lines change a password, so it is never pasted.
    let editors = [(NOTEPAD, NOTEPAD), (POWERSHELL, POWERSHELL), (PASTED, NOTEPAD)];
    for (index, (editor, password_editor)) in editors.into_iter().enumerate() {
        let edited = |file: &Path| edit(&backup, editor, file);
        let key = |name: &str| edited(&Path::new("keys").join(name));
        let config = json!({
            "etcd": {
                "endpoint": cluster.endpoint(),
                "cacert": edited(&certs.ca),
                "cert": edited(&certs.client.cert),
                "key": edited(&certs.client.key),
                "user": "root",
                "password_file": write(&backup, password_editor, "password", "hush \n"),
            },
            "repository": {
                "url": format!("{}/{index}", s3.url()),
                "credentials_file": write(&backup, editor, "store.env", &credentials.concat()),
                "cacert": edited(&certs.ca),
                "signing_key": key("signing.key"),
                "public_key": key("signing.pub"),
            },
            "restore": {"identities": [key("identity.txt")]},
        });
        fs::write(backup.path("etcdr.yaml"), config.to_string()).unwrap();

        backup.run(&["init", "--recipient", &key("recipient.txt")]).assert_ok();
        backup.run(&["snapshot", "save"]).assert_ok();
        backup.run(&["verify", "latest", "--level", "content"]).assert_ok();
    }
}

#[test]
fn edited_certificates_of_the_admin_api_are_read() {
    let certs = Certs::new();
    let backup = BackupFixture::new();
    let address = format!("127.0.0.1:{}", free_port());
    let no_etcd = format!("http://127.0.0.1:{}", free_port());
    let mut agent = Agent::new(&backup, "cp1", &no_etcd, "0 0 1 1 *");
    agent.config["agent"]["admin"] = json!({
        "listen": address,
        "cacert": edit(&backup, NOTEPAD, &certs.ca),
        "cert": edit(&backup, POWERSHELL, &certs.server.cert),
        "key": edit(&backup, PASTED, &certs.server.key),
    });
    agent.write_config();
    agent.start(&backup);

    let mut status = vec!["status".to_owned(), format!("--agent=https://{address}")];
    status.push(format!("--agent-cacert={}", backup.path("edited-ca.pem")));
    status.push(format!("--agent-cert={}", edit(&backup, PASTED, &certs.client.cert)));
    status.push(format!("--agent-key={}", edit(&backup, POWERSHELL, &certs.client.key)));
    let status: Vec<_> = status.iter().map(String::as_str).chain(["--output=json"]).collect();
    let responds = || backup.run(&status).stdout_text().contains("\"cp1\"");
    wait_until("the agent responds", responds, || agent.log());
}

/// Returns the public and private key files for the first Ed25519 test vector of RFC 8032.
fn ssh_key_pair() -> (String, String) {
    let seed = STANDARD.decode("nWGxne/9WmC6hEr0kuwsxERJxWl7MmkZcDusAxyuf2A=").unwrap();
    let point = STANDARD.decode("11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo=").unwrap();
    let strings = |parts: &[&[u8]]| -> Vec<u8> {
        let length = |part: &[u8]| u32::try_from(part.len()).unwrap().to_be_bytes();
        parts.iter().flat_map(|part| [&length(part), *part].concat()).collect()
    };

    let public = strings(&[b"ssh-ed25519", &point]);
    let secret = strings(&[&[seed, point].concat(), b"tests"]);
    let private = [&[0; 8], &public[..], &secret].concat();
    let header = [b"openssh-key-v1\0", &strings(&[b"none", b"none", b""])[..], &[0, 0, 0, 1]];
    let encoded = STANDARD.encode([header.concat(), strings(&[&public, &private])].concat());
    let lines: Vec<_> = encoded.as_bytes().chunks(70).map(String::from_utf8_lossy).collect();

    let label = "OPENSSH PRIVATE KEY-----";
    let private_file = format!("-----BEGIN {label}\n{}\n-----END {label}\n", lines.join("\n"));
    (format!("ssh-ed25519 {} tests\n", STANDARD.encode(public)), private_file)
}

#[test]
fn edited_ssh_keys_are_read() {
    let backup = BackupFixture::without_repository();
    let (public, private) = ssh_key_pair();
    for editor in [NOTEPAD, POWERSHELL, PASTED] {
        let public = write(&backup, editor, "id.pub", &public);
        let recipients = etcdr_repository::Recipients::parse_or_read(&[public]).unwrap();
        let private = write(&backup, editor, "id", &private);
        etcdr_repository::Identities::read(&[private])
            .unwrap()
            .check_can_open(&recipients)
            .unwrap();
    }
}

#[test]
fn edited_google_service_account_key_is_read() {
    // The server is not Google's, so it rejects the request. The account needs no token.
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    let reject = move |_: &_, _: &str| {
        counter.fetch_add(1, Ordering::SeqCst);
        403.try_into().ok()
    };
    let server = S3Server::start_with(Arc::new(reject), None);
    let url = format!("http://{}", server.address);
    let account = json!({
        "gcs_base_url": url, "disable_oauth": true,
        "client_email": "", "private_key": "", "private_key_id": "",
    });

    let mut backup = BackupFixture::without_repository();
    backup.set_env("ETCDR_REPOSITORY", "gs://bucket/etcd");
    backup.set_env("GOOGLE_BASE_URL", &url);
    backup.set_env("GOOGLE_SKIP_SIGNATURE", "true");
    for (editor, variable) in [
        (NOTEPAD, "GOOGLE_APPLICATION_CREDENTIALS"),
        (POWERSHELL, "GOOGLE_SERVICE_ACCOUNT"),
        (PASTED, "GOOGLE_SERVICE_ACCOUNT_PATH"),
    ] {
        let file = write(&backup, editor, "account.json", &format!("{account:#}\n"));
        backup.set_env(variable, &file);
        let output = backup.run(&["repository", "show"]);
        assert!(requests.swap(0, Ordering::SeqCst) > 0, "{output:?}");
        backup.unset_env(variable);
    }
}
