//! Parses a storage backend's error response into a short summary that contains no credentials.

use etcdr_schemas::secrets::hide_in_answer;
use http::HeaderMap;
use serde_json::Value;

/// The maximum length of a backend's error message that is displayed. Amazon S3 names the caller
/// and the object before the policy that denied a request.
const MAX_MESSAGE_CHARS: usize = 700;
/// The maximum length of an error code or a region name.
const MAX_IDENTIFIER_CHARS: usize = 64;

/// The error code, message and region from a storage backend's error response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct StoreErrorResponse {
    /// The backend's error code, such as `ExpiredToken`. Empty if the response has none.
    pub(crate) code: String,
    /// The first line of the backend's error message, with credentials redacted.
    pub(crate) message: String,
    /// The bucket's region, if the response specifies it.
    pub(crate) region: Option<String>,
}

impl StoreErrorResponse {
    /// Parses the response to a failed request. Falls back to the headers for missing fields,
    /// because a response to `HEAD` has no body.
    pub(crate) fn parse(status: u16, headers: &HeaderMap, body: &str) -> Self {
        let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let mut response =
            Self::find_in_text(body).or_else(|| parse_json_error(body)).unwrap_or_default();

        if response.code.is_empty() {
            response.code = sanitize_identifier(header("x-ms-error-code").unwrap_or_default());
        }
        if response.region.is_none() {
            response.region = header("x-amz-bucket-region").map(sanitize_identifier);
        }
        // Only a redirect implies a wrong region. With other errors, the region is the requested
        // one.
        if response.code.is_empty() && (300..400).contains(&status) {
            response.code = "PermanentRedirect".to_owned();
        }
        response
    }

    /// Parses the first `<Code>`, `<Message>` and `<Region>` elements in `text`.
    ///
    /// S3, Google's XML API, Azure and [`StoreErrorResponse::to_xml_body`] all use this format.
    /// Returns `None` if there is no error code.
    pub(crate) fn find_in_text(text: &str) -> Option<Self> {
        let code = sanitize_identifier(&xml_element_text(text, "Code")?);
        let message = sanitize_message(&xml_element_text(text, "Message").unwrap_or_default());
        let region = xml_element_text(text, "Region").map(|region| sanitize_identifier(&region));
        // Any text around the elements comes from object_store and is ignored.
        (!code.is_empty()).then_some(Self { code, message, region })
    }

    /// Returns an S3-style XML error, which replaces the backend's original response body.
    pub(crate) fn to_xml_body(&self) -> String {
        let escape = |text: &str| text.replace('&', "&amp;").replace('<', "&lt;");
        let region = self.region.as_ref().map(|region| format!("<Region>{region}</Region>"));
        format!(
            "<Error><Code>{}</Code><Message>{}</Message>{}</Error>",
            self.code,
            escape(&self.message),
            region.unwrap_or_default()
        )
    }
}

impl std::fmt::Display for StoreErrorResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.message.is_empty() {
            f.write_str(&self.code)?;
        } else {
            write!(f, "{}: {}", self.code, self.message)?;
        }
        match &self.region {
            Some(region) => write!(f, " (the bucket is in {region})"),
            None => Ok(()),
        }
    }
}

/// Returns the unescaped text between `<name>` and `</name>`.
fn xml_element_text(text: &str, name: &str) -> Option<String> {
    let (_, rest) = text.split_once(&format!("<{name}>"))?;
    let (inside, _) = rest.split_once(&format!("</{name}>"))?;
    let unescaped = inside.replace("&lt;", "<").replace("&gt;", ">").replace("&quot;", "\"");
    Some(unescaped.replace("&apos;", "'").replace("&#39;", "'").replace("&amp;", "&"))
}

/// Parses the JSON error formats of Google Cloud Storage, token services and credential services.
fn parse_json_error(body: &str) -> Option<StoreErrorResponse> {
    let root: Value = serde_json::from_str(body).ok()?;
    let as_string = |value: Option<&Value>| Some(value?.as_str()?.to_owned());
    let details = root.get("error").filter(|error| error.is_object()).unwrap_or(&root);

    let reason = details.pointer("/errors/0/reason");
    let code = as_string(reason)
        .or_else(|| as_string(details.get("status")))
        .or_else(|| as_string(root.get("error")))
        .or_else(|| as_string(details.get("code")).or_else(|| as_string(details.get("Code"))))?;
    let message = as_string(details.get("message"))
        .or_else(|| as_string(root.get("error_description")))
        .or_else(|| as_string(details.get("Message")));

    let message = sanitize_message(&message.unwrap_or_default());
    Some(StoreErrorResponse { code: sanitize_identifier(&code), message, region: None })
}

/// Shortens an error code or region, and removes characters that could break a line or a log.
fn sanitize_identifier(text: &str) -> String {
    let is_allowed = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | ':');
    text.trim().chars().filter(is_allowed).take(MAX_IDENTIFIER_CHARS).collect()
}

/// Returns the first line of `text`, shortened and with credentials redacted.
fn sanitize_message(text: &str) -> String {
    let line = text.trim().lines().next().unwrap_or_default();
    let line: String = line.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    truncate_chars(&hide_in_answer(&line), MAX_MESSAGE_CHARS)
}

/// Truncates `text` to `max_chars` characters, and appends an ellipsis if anything was removed.
pub(crate) fn truncate_chars(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", text.get(..end).unwrap_or_default()),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_formats_of_all_backends_are_parsed() {
        let s3 = "<?xml version=\"1.0\"?>\n<Error><Code>ExpiredToken</Code><Message>The provided \
                  token has expired.</Message><Token-0>secret-session-token</Token-0></Error>";
        let sts = "<ErrorResponse><Error><Type>Sender</Type><Code>AccessDenied</Code><Message>Not \
                   authorized &amp; refused</Message></Error></ErrorResponse>";
        let region = "<Error><Code>AuthorizationHeaderMalformed</Code><Message>the region is \
                      wrong</Message><Region>eu-central-1</Region></Error>";
        let azure = "\u{feff}<?xml version=\"1.0\"?><Error><Code>AuthenticationFailed</Code>\
                     <Message>Server failed.\nRequestId:1\nTime:2</Message></Error>";
        let google = r#"{"error":{"code":403,"message":"x has no access","errors":[{"reason":
                     "forbidden"}],"status":"PERMISSION_DENIED"}}"#;
        let grant = r#"{"error":"invalid_grant","error_description":"Token has been revoked."}"#;
        let eks = r#"{"code":"AccessDeniedException","message":"no"}"#;

        let cases = [
            (s3, "ExpiredToken: The provided token has expired."),
            (sts, "AccessDenied: Not authorized & refused"),
            (
                region,
                "AuthorizationHeaderMalformed: the region is wrong (the bucket is in \
                      eu-central-1)",
            ),
            (azure, "AuthenticationFailed: Server failed."),
            (google, "forbidden: x has no access"),
            (grant, "invalid_grant: Token has been revoked."),
            (eks, "AccessDeniedException: no"),
            ("<html>Bad gateway</html>", ""),
            ("", ""),
        ];

        for (body, expected) in cases {
            let response = StoreErrorResponse::parse(400, &HeaderMap::new(), body);
            assert_eq!(response.to_string(), expected);
            let reparsed = StoreErrorResponse::find_in_text(&response.to_xml_body());
            assert_eq!(reparsed.unwrap_or_default(), response, "{expected}");
        }
    }

    #[test]
    fn headers_are_used_when_body_is_empty() {
        let headers = [("x-amz-bucket-region", "eu-west-1"), ("x-ms-error-code", "BlobNotFound")];
        let headers: HeaderMap = headers
            .into_iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect();

        let response = StoreErrorResponse::parse(404, &headers, "");
        assert_eq!(response.code, "BlobNotFound");
        assert_eq!(response.region.as_deref(), Some("eu-west-1"));
        assert_eq!(StoreErrorResponse::parse(301, &HeaderMap::new(), "").code, "PermanentRedirect");
    }

    #[test]
    fn long_message_is_truncated() {
        let long = format!("<Code>A</Code><Message>{}</Message>", "word ".repeat(200));
        assert!(
            StoreErrorResponse::find_in_text(&long).unwrap().message.chars().count()
                <= MAX_MESSAGE_CHARS + 1
        );
    }
}
