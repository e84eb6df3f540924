//! Tests that invalid values in a backend's environment variables cause errors, never panics, and
//! that metadata services are queried only as a last resort.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};

use etcdr_repository::{Error, Location, Repository, StoreOptions};

/// Every environment variable that a storage backend reads, with a valid value.
const VARIABLES: &[(&str, &str)] = &[
    ("AWS_ACCESS_KEY_ID", "key"),
    ("AWS_SECRET_ACCESS_KEY", "secret"),
    ("AWS_SESSION_TOKEN", "token"),
    ("AWS_REGION", "us-east-1"),
    ("AWS_DEFAULT_REGION", "us-east-1"),
    ("AWS_ENDPOINT_URL", "http://127.0.0.1:1"),
    ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:1"),
    ("AWS_ENDPOINT_URL_STS", "http://127.0.0.1:1"),
    ("AWS_METADATA_ENDPOINT", "http://127.0.0.1:1"),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/v2/credentials"),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://127.0.0.1:1/v1"),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "/nowhere"),
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "/nowhere"),
    ("AWS_ROLE_ARN", "arn:aws:iam::1:role/r"),
    ("AWS_ROLE_SESSION_NAME", "session"),
    ("AWS_CHECKSUM_ALGORITHM", "sha256"),
    ("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms"),
    ("AWS_SSE_KMS_KEY_ID", "key"),
    ("AWS_SSE_CUSTOMER_KEY_BASE64", "a2V5"),
    ("AWS_SSE_BUCKET_KEY_ENABLED", "true"),
    ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true"),
    ("AWS_S3_EXPRESS", "false"),
    ("AWS_IMDSV1_FALLBACK", "true"),
    ("AWS_EC2_METADATA_DISABLED", "true"),
    ("AWS_UNSIGNED_PAYLOAD", "true"),
    ("AWS_SKIP_SIGNATURE", "true"),
    ("AWS_DISABLE_TAGGING", "true"),
    ("AWS_DISABLE_BULK_DELETE", "true"),
    ("AWS_REQUEST_PAYER", "true"),
    ("AWS_COPY_IF_NOT_EXISTS", "multipart"),
    ("AWS_CONDITIONAL_PUT", "etag"),
    ("GOOGLE_SERVICE_ACCOUNT", "/nowhere"),
    ("GOOGLE_SERVICE_ACCOUNT_KEY", "{}"),
    ("GOOGLE_APPLICATION_CREDENTIALS", "/nowhere"),
    ("GOOGLE_BASE_URL", "http://127.0.0.1:1"),
    ("GOOGLE_SKIP_SIGNATURE", "true"),
    ("GOOGLE_DISABLE_BULK_DELETE", "true"),
    ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
    ("AZURE_STORAGE_ACCOUNT_KEY", "a2V5"),
    ("AZURE_STORAGE_SAS_KEY", "sv=1&sig=x"),
    ("AZURE_STORAGE_TOKEN", "token"),
    ("AZURE_STORAGE_ENDPOINT", "http://127.0.0.1:1"),
    ("AZURE_CLIENT_ID", "id"),
    ("AZURE_CLIENT_SECRET", "secret"),
    ("AZURE_TENANT_ID", "tenant"),
    ("AZURE_AUTHORITY_HOST", "http://127.0.0.1:1"),
    ("AZURE_FEDERATED_TOKEN_FILE", "/nowhere"),
    ("AZURE_USE_AZURE_CLI", "false"),
    ("AZURE_SKIP_SIGNATURE", "true"),
    ("AZURE_MSI_ENDPOINT", "http://127.0.0.1:1"),
];

/// Malformed or unusual values that a variable might contain.
const UNUSUAL_VALUES: &[&str] = &[
    "",
    " ",
    "\n",
    "x\n",
    " x ",
    "x\r\n",
    "x y",
    "x\ny",
    "\0",
    "x\u{1b}[0m",
    "ünïcode",
    "\u{feff}x",
    "\u{fffd}",
    "127.0.0.1:1",
    "http://",
    "http://[::1",
    "http://a b/",
    "//127.0.0.1:1",
    "ftp://127.0.0.1:1",
    "http://127.0.0.1:99999",
    "http://127.0.0.1:1/?a=b#c",
    "\"quoted\"",
    "%00%zz",
    "-1",
    "true",
    "{\"a\": 1}",
];

/// Returns a minimal configuration for `scheme`, so that the variable under test determines the
/// result.
fn base_variables(scheme: &str) -> Vec<(String, String)> {
    let variables: &[(&str, &str)] = match scheme {
        "s3" => &[
            ("AWS_ACCESS_KEY_ID", "key"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_ENDPOINT_URL", "http://127.0.0.1:1"),
            ("AWS_METADATA_ENDPOINT", "http://127.0.0.1:1"),
        ],
        "gs" => &[("GOOGLE_BASE_URL", "http://127.0.0.1:1"), ("GOOGLE_SKIP_SIGNATURE", "true")],
        _ => &[
            ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
            ("AZURE_STORAGE_ACCOUNT_KEY", "a2V5"),
            ("AZURE_STORAGE_ENDPOINT", "http://127.0.0.1:1"),
            ("AZURE_MSI_ENDPOINT", "http://127.0.0.1:1"),
        ],
    };
    variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// Returns `true` if the client library would fall back to a built-in address, such as a cloud
/// endpoint or a container's credential service.
fn would_contact_external_host(name: &str, value: &str, without_base: bool) -> bool {
    let endpoint_variables = ["AWS_ENDPOINT_URL", "AZURE_STORAGE_ENDPOINT", "GOOGLE_BASE_URL"];
    let selects_endpoint = endpoint_variables.contains(&name) || name == "GOOGLE_SKIP_SIGNATURE";
    (selects_endpoint && !without_base && value.trim().is_empty())
        || (without_base && name == "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
}

/// Opens a repository with one variable set to `value`, and returns the resulting error.
async fn open_with_variable(scheme: &str, name: &str, value: &str, without_base: bool) -> Error {
    let mut variables = if without_base { Vec::new() } else { base_variables(scheme) };
    variables.retain(|(other, _)| other != name);
    variables.push((name.to_owned(), value.to_owned()));
    if without_base {
        variables.push(("AWS_METADATA_ENDPOINT".to_owned(), "http://127.0.0.1:1".to_owned()));
        variables.push(("AWS_ENDPOINT_URL".to_owned(), "http://127.0.0.1:1".to_owned()));
    }

    let options = StoreOptions { retries: 0, ..StoreOptions::from_variables(variables) };
    let location: Location = format!("{scheme}://bucket/prefix").parse().unwrap();
    Repository::open(&location, &options).await.expect_err("nobody listens at port 1")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exhaustive loop"]
async fn no_variable_value_causes_a_panic() {
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));

    let mut panicked = Vec::new();
    for (name, valid_value) in VARIABLES {
        let scheme = match &name[..3] {
            "AWS" => "s3",
            "GOO" => "gs",
            _ => "az",
        };
        // Only S3 is tested without credentials, because the other backends would search the
        // network for them.
        for without_base in [false, true].into_iter().take(if scheme == "s3" { 2 } else { 1 }) {
            for value in UNUSUAL_VALUES.iter().chain([valid_value]) {
                if would_contact_external_host(name, value, without_base) {
                    continue;
                }
                let attempt =
                    AssertUnwindSafe(open_with_variable(scheme, name, value, without_base));
                let result = futures_util::FutureExt::catch_unwind(attempt).await;
                match result {
                    Err(_) => panicked.push(format!("{name}={value:?}: out of the library")),
                    Ok(Error::Panicked { what }) => {
                        panicked.push(format!("{name}={value:?}: {what}"));
                    }
                    Ok(error) => {
                        let text = error.to_string();
                        assert!(!text.contains("a2V5"), "{name}={value:?}: {text}");
                    }
                }
            }
        }
    }

    std::panic::set_hook(hook);
    assert!(panicked.is_empty(), "{panicked:#?}");
}

/// Starts a server that responds to every request with 404. Returns its URL and the request lines
/// that it receives.
fn start_recording_server() -> (String, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let requests: Arc<Mutex<Vec<String>>> = Arc::default();
    let recorded = Arc::clone(&requests);

    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut head = [0; 4096];
            let read = stream.read(&mut head).unwrap_or(0);
            let head = String::from_utf8_lossy(&head[..read]);
            recorded.lock().unwrap().push(head.lines().next().unwrap_or_default().to_owned());
            let response =
                "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
            let _ = stream.write_all(response.as_bytes());
        }
    });
    (address, requests)
}

/// Both the metadata service and the storage endpoint point to a server that this test starts.
#[tokio::test(flavor = "multi_thread")]
async fn metadata_service_is_queried_only_without_other_credential_settings() {
    let cases: &[(&str, &[&str], bool)] = &[
        ("s3", &[], true),
        ("s3", &["AWS_REGION=us-east-1", "AWS_EC2_METADATA_DISABLED=false"], true),
        ("s3", &["AWS_EC2_METADATA_DISABLED=true"], false),
        ("s3", &["AWS_EC2_METADATA_DISABLED= True\n"], false),
        ("s3", &["AWS_ACCESS_KEY_ID=k", "AWS_SECRET_ACCESS_KEY=s"], false),
        ("s3", &["AWS_ACCESS_KEY_ID=k"], false),
        ("s3", &["AWS_SESSION_TOKEN=t"], false),
        ("s3", &["AWS_WEB_IDENTITY_TOKEN_FILE=/t"], false),
        ("s3", &["AWS_CONTAINER_CREDENTIALS_FULL_URI=http://127.0.0.1:1/x"], false),
        ("s3", &["AWS_SKIP_SIGNATURE=true"], false),
        ("az", &[], true),
        ("az", &["AZURE_STORAGE_ACCOUNT_KEY=a2V5"], false),
        ("az", &["AZURE_CLIENT_SECRET=s", "AZURE_CLIENT_ID=i"], false),
    ];
    for (scheme, assignments, expected) in cases {
        let (address, requests) = start_recording_server();
        let token_url = format!("{address}/metadata/identity/oauth2/token");
        let local_endpoints = [
            ("AWS_ENDPOINT_URL", address.as_str()),
            ("AWS_METADATA_ENDPOINT", &address),
            ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
            ("AZURE_STORAGE_ENDPOINT", &address),
            ("AZURE_MSI_ENDPOINT", &token_url),
        ];

        let case_variables = assignments.iter().filter_map(|assignment| assignment.split_once('='));
        let variables = local_endpoints.into_iter().chain(case_variables);
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));

        let options = StoreOptions { retries: 0, ..StoreOptions::from_variables(variables) };
        let location: Location = format!("{scheme}://bucket/prefix").parse().unwrap();
        let error = Repository::open(&location, &options).await.unwrap_err();

        let requests = requests.lock().unwrap().clone();
        let is_metadata_request = |line: &String| {
            ["/latest/api/token", "/metadata/identity/"].iter().any(|part| line.contains(part))
        };
        assert_eq!(
            requests.iter().any(is_metadata_request),
            *expected,
            "{scheme} {assignments:?}: {error}: {requests:?}"
        );
    }
}
