//! Services that issue storage credentials. One loopback server is both the service and the bucket.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::wording::wording;

/// A response that suits the clients of both AWS and Azure.
const CREDENTIALS: &str = r#"{"AccessKeyId": "id", "SecretAccessKey": "secret", "Token": "session",
    "Expiration": "2999-01-01T00:00:00Z", "access_token": "bearer", "expires_in": 3600,
    "expires_on": "9999999999"}"#;

/// The URL scheme, the variables that select a service, and a part of a correct request to it.
type Service = (&'static str, &'static str, &'static str);
const POD_IDENTITY: Service = (
    "s3",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI={url}/v1 AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE={file}",
    "authorization: a.b.c\r\n",
);
const ENTRA: Service = (
    "az",
    "AZURE_CLIENT_ID=c AZURE_TENANT_ID=t AZURE_FEDERATED_TOKEN_FILE={file}",
    "client_assertion=a.b.c&",
);
const AZURE_METADATA: Service = ("az", "", "/metadata/identity/");
const ENDPOINTS: &str = "AWS_EC2_METADATA_DISABLED=true AWS_REGION=us-east-1 AWS_ENDPOINT_URL={url}
    AZURE_STORAGE_ACCOUNT_NAME=a AZURE_STORAGE_ENDPOINT={url} AZURE_AUTHORITY_HOST={url}
    AZURE_MSI_ENDPOINT={url}/metadata/identity/oauth2/token";

/// Responds with `first`, and then works, with an empty bucket. Returns the URL and the requests.
fn start_server(first: (u16, &'static str)) -> (String, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let requests: Arc<Mutex<Vec<String>>> = Arc::default();
    let recorded = Arc::clone(&requests);
    std::thread::spawn(move || {
        for (index, mut stream) in listener.incoming().flatten().enumerate() {
            let mut reader = BufReader::new(&stream);
            let mut request = String::new();
            while reader.read_line(&mut request).unwrap() > "\r\n".len() {}
            let length = request.lines().find_map(|it| it.strip_prefix("content-length: "));
            let length = length.map_or(0, |it| it.parse().unwrap());
            reader.take(length).read_to_string(&mut request).unwrap();

            let (status, body) = match index {
                0 => first,
                _ if request.contains("/bucket") => (404, ""),
                _ => (200, CREDENTIALS),
            };
            recorded.lock().unwrap().push(request);
            let _ = write!(stream, "HTTP/1.1 {status} x\r\nConnection: close\r\n\r\n{body}");
        }
    });
    (url, requests)
}

#[test]
fn error_of_an_identity_service_is_named_or_retried_and_its_token_is_trimmed() {
    let cases = [
        (POD_IDENTITY, (404, "no role"), false),
        (POD_IDENTITY, (403, r#"{"code": "AccessDeniedException"}"#), false),
        (POD_IDENTITY, (429, ""), true),
        (POD_IDENTITY, (400, "<Code>IDPCommunicationError</Code>"), true),
        (ENTRA, (404, ""), false),
        (ENTRA, (400, r#"{"error": "invalid_client"}"#), false),
        (ENTRA, (400, r#"{"error": "temporarily_unavailable"}"#), true),
        (AZURE_METADATA, (404, ""), true),
        (AZURE_METADATA, (410, ""), true),
    ];
    for ((scheme, variables, expected), response, is_retried) in cases {
        let (url, requests) = start_server(response);
        let mut backup = BackupFixture::without_repository();
        let file = backup.path("token");
        std::fs::write(&file, "a.b.c\n").unwrap();
        for assignment in [ENDPOINTS, variables].into_iter().flat_map(str::split_whitespace) {
            let (name, value) = assignment.split_once('=').unwrap();
            backup.set_env(name, &value.replace("{url}", &url).replace("{file}", &file));
        }

        let repository = format!("{scheme}://bucket/etcd");
        let output = backup.run(&["snapshot", "list", "--repository", &repository]);
        let requests = requests.lock().unwrap();
        assert!(
            requests.first().is_some_and(|it| it.contains(expected)),
            "{requests:?} {output:?}"
        );
        assert_eq!(requests.iter().any(|it| it.contains("/bucket")), is_retried, "{output:?}");
        if is_retried {
            output.assert_code(10);
        } else {
            output.assert_code(1).assert_stderr(wording("storage.identity-refused"));
        }
    }
}
