//! What a store says about a request that it refused: read from its answer, shortened, and without
//! anything that could be a credential.

use etcdr_schemas::secrets::hide_in_answer;
use http::HeaderMap;
use serde_json::Value;

/// Most of a store's own words that are shown, in characters.
const MAX_MESSAGE: usize = 200;
/// Most characters of a code, a region or an address.
const MAX_WORD: usize = 64;

/// A refusal in the store's own words.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Answer {
    /// The store's name of the error, e.g. `ExpiredToken`; empty where it gave none.
    pub(crate) code: String,
    /// Its explanation.
    pub(crate) message: String,
    /// The region in which the bucket is, where the store says it.
    pub(crate) region: Option<String>,
}

impl Answer {
    /// Reads the answer to a refused request. Answers to `HEAD` have no body; their headers may
    /// say more.
    pub(crate) fn read(status: u16, headers: &HeaderMap, body: &str) -> Self {
        let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let mut answer = Self::in_text(body).or_else(|| json(body)).unwrap_or_default();
        if answer.code.is_empty() {
            answer.code = word(header("x-ms-error-code").unwrap_or_default());
        }
        if answer.region.is_none() {
            answer.region = header("x-amz-bucket-region").map(word);
        }
        // Only redirects lead elsewhere; a region beside another error is the one that was asked.
        if answer.code.is_empty() && (300..400).contains(&status) {
            answer.code = "PermanentRedirect".to_owned();
        }
        answer
    }

    /// The first `<Code>` of a text with its companions: the form of S3, of Google's XML interface
    /// and of Azure, and the one in which [`Answer::to_body`] writes.
    pub(crate) fn in_text(text: &str) -> Option<Self> {
        let code = word(&element(text, "Code")?);
        let message = sentence(&element(text, "Message").unwrap_or_default());
        let region = element(text, "Region").map(|region| word(&region));
        // An error inside a long text: what comes before it is the library's own.
        (!code.is_empty()).then_some(Self { code, message, region })
    }

    /// The answer in few words, as an error of S3: what a client reads instead of the store's text.
    pub(crate) fn to_body(&self) -> String {
        let escaped = |text: &str| text.replace('&', "&amp;").replace('<', "&lt;");
        let region = self.region.as_ref().map(|region| format!("<Region>{region}</Region>"));
        format!(
            "<Error><Code>{}</Code><Message>{}</Message>{}</Error>",
            self.code,
            escaped(&self.message),
            region.unwrap_or_default()
        )
    }
}

impl std::fmt::Display for Answer {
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

/// The text between `<name>` and `</name>`.
fn element(text: &str, name: &str) -> Option<String> {
    let (_, rest) = text.split_once(&format!("<{name}>"))?;
    let (inside, _) = rest.split_once(&format!("</{name}>"))?;
    let plain = inside.replace("&lt;", "<").replace("&gt;", ">").replace("&quot;", "\"");
    Some(plain.replace("&apos;", "'").replace("&#39;", "'").replace("&amp;", "&"))
}

/// Google's and the token services' JSON, and that of the services that give credentials.
fn json(body: &str) -> Option<Answer> {
    let root: Value = serde_json::from_str(body).ok()?;
    let text = |value: Option<&Value>| Some(value?.as_str()?.to_owned());
    let inside = root.get("error").filter(|error| error.is_object()).unwrap_or(&root);
    let reason = inside.pointer("/errors/0/reason");
    let code = text(reason)
        .or_else(|| text(inside.get("status")))
        .or_else(|| text(root.get("error")))
        .or_else(|| text(inside.get("code")).or_else(|| text(inside.get("Code"))))?;
    let message = text(inside.get("message"))
        .or_else(|| text(root.get("error_description")))
        .or_else(|| text(inside.get("Message")));
    let message = sentence(&message.unwrap_or_default());
    Some(Answer { code: word(&code), message, region: None })
}

/// One word of a store: nothing in it may break a line or a log.
fn word(text: &str) -> String {
    let harmless = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | ':');
    text.trim().chars().filter(harmless).take(MAX_WORD).collect()
}

/// The first line of a message, without credentials.
fn sentence(text: &str) -> String {
    let line = text.trim().lines().next().unwrap_or_default();
    let line: String = line.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    shortened_to(&hide_in_answer(&line), MAX_MESSAGE)
}

/// At most `most` characters.
pub(crate) fn shortened_to(text: &str, most: usize) -> String {
    match text.char_indices().nth(most) {
        Some((end, _)) => format!("{}…", text.get(..end).unwrap_or_default()),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_each_kind_of_store_answers_is_read() {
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
        for (body, want) in cases {
            let answer = Answer::read(400, &HeaderMap::new(), body);
            assert_eq!(answer.to_string(), want);
            let again = Answer::in_text(&answer.to_body());
            assert_eq!(again.unwrap_or_default(), answer, "{want}");
        }
    }

    #[test]
    fn headers_say_what_an_answer_without_a_body_cannot() {
        let headers = [("x-amz-bucket-region", "eu-west-1"), ("x-ms-error-code", "BlobNotFound")];
        let headers: HeaderMap = headers
            .into_iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect();
        let answer = Answer::read(404, &headers, "");
        assert_eq!(answer.code, "BlobNotFound");
        assert_eq!(answer.region.as_deref(), Some("eu-west-1"));
        assert_eq!(Answer::read(301, &HeaderMap::new(), "").code, "PermanentRedirect");
    }

    #[test]
    fn a_long_message_is_cut() {
        let long = format!("<Code>A</Code><Message>{}</Message>", "word ".repeat(200));
        assert!(Answer::in_text(&long).unwrap().message.chars().count() <= MAX_MESSAGE + 1);
    }
}
