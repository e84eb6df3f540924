//! Corrects the HTTP requests with which object_store deletes objects in batches.
//!
//! On S3 and Azure, object_store counts an object as deleted unless the response names a failure
//! for it. On Azure, it also sends a single deletion as a batch, which not every endpoint supports.

use std::collections::BTreeSet;

use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use object_store::client::{HttpRequest, HttpRequestBody, HttpResponse, HttpResponseBody};
use serde::Deserialize;

/// A format of batch deletions whose responses object_store does not check for completeness. It
/// does check those of Google Cloud Storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchFormat {
    /// <https://docs.aws.amazon.com/AmazonS3/latest/API/API_DeleteObjects.html>
    S3,
    /// <https://learn.microsoft.com/en-us/rest/api/storageservices/blob-batch>
    Azure,
}

impl BatchFormat {
    /// Returns the format of `request`, or `None` if it is not such a batch.
    pub(super) fn of(request: &HttpRequest) -> Option<Self> {
        if request.method() != Method::POST {
            return None;
        }
        request.uri().query()?.split('&').find_map(|parameter| match parameter {
            "delete" | "delete=" => Some(Self::S3),
            "comp=batch" => Some(Self::Azure),
            _ => None,
        })
    }

    /// Returns `true` if the body of a response has a result for every object in the body of its
    /// request, and for no other.
    pub(super) fn is_complete(self, request: &[u8], response: &[u8]) -> bool {
        let named_objects = match self {
            Self::S3 => s3_keys,
            Self::Azure => azure_content_ids,
        };
        let requested = named_objects(request);
        !requested.is_empty() && requested == named_objects(response)
    }
}

/// Returns the only deletion in an Azure batch as a request of its own, or `None` if `batch` is any
/// other request. Each deletion in a batch has its own authorization, which is also valid outside.
pub(super) fn unwrap_single_deletion(batch: &HttpRequest) -> Option<HttpRequest> {
    let body = batch.body().as_bytes()?;
    if BatchFormat::of(batch) != Some(BatchFormat::Azure) || azure_content_ids(body).len() != 1 {
        return None;
    }

    let (_, deletion) = str::from_utf8(body).ok()?.split_once("\r\n\r\nDELETE ")?;
    let (target, header_lines) = deletion.split_once(" HTTP/1.1\r\n")?;
    // The batch is addressed to the container, and nothing outside it may be deleted.
    if !target.strip_prefix(batch.uri().path())?.starts_with('/') {
        return None;
    }
    let mut uri = batch.uri().clone().into_parts();
    uri.path_and_query = Some(target.parse().ok()?);

    let mut headers = HeaderMap::new();
    for line in header_lines.lines().take_while(|line| !line.is_empty()) {
        let (name, value) = line.split_once(": ")?;
        let mut value = HeaderValue::from_str(value).ok()?;
        value.set_sensitive(true);
        headers.append(name.parse::<HeaderName>().ok()?, value);
    }

    let mut request = HttpRequest::new(HttpRequestBody::empty());
    *request.method_mut() = Method::DELETE;
    *request.uri_mut() = Uri::from_parts(uri).ok()?;
    *request.headers_mut() = headers;
    Some(request)
}

/// Converts the response to a request from [`unwrap_single_deletion`] into the response to its
/// batch. A failure stays as it is, with its error code.
pub(super) fn wrap_single_result(response: HttpResponse) -> HttpResponse {
    const MULTIPART_TYPE: &str = "multipart/mixed; boundary=result";
    const ONE_SUCCESS: &str =
        "--result\r\nContent-ID: 0\r\n\r\nHTTP/1.1 202 Accepted\r\n\r\n\r\n--result--\r\n";

    if !response.status().is_success() {
        return response;
    }

    let (mut parts, _) = response.into_parts();
    parts.headers.remove(CONTENT_LENGTH);
    parts.headers.insert(CONTENT_TYPE, HeaderValue::from_static(MULTIPART_TYPE));
    HttpResponse::from_parts(parts, HttpResponseBody::from(ONE_SUCCESS.to_owned()))
}

/// The body of a `DeleteObjects` request or response.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct S3Batch {
    object: Vec<S3Entry>,
    deleted: Vec<S3Entry>,
    error: Vec<S3Entry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct S3Entry {
    key: String,
}

/// Returns the object keys in an [`S3Batch`]. Any other document has none.
fn s3_keys(body: &[u8]) -> BTreeSet<String> {
    let S3Batch { object, deleted, error } = quick_xml::de::from_reader(body).unwrap_or_default();
    object.into_iter().chain(deleted).chain(error).map(|entry| entry.key).collect()
}

/// Returns the IDs that pair the parts of an Azure batch with the parts of its response.
fn azure_content_ids(body: &[u8]) -> BTreeSet<String> {
    let mut ids = BTreeSet::new();
    for line in String::from_utf8_lossy(body).lines() {
        if let Some((name, id)) = line.split_once(':')
            && name.eq_ignore_ascii_case("content-id")
        {
            ids.insert(id.trim().to_owned());
        }
    }
    ids
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s3_response_is_complete_only_with_a_result_for_each_key() {
        let request = "<Delete><Object><Key>a&apos;</Key></Object><Object><Key>b</Key></Object>\
                       </Delete>";
        let deleted = |key| format!("<Deleted><Key>{key}</Key><VersionId>1</VersionId></Deleted>");
        let refused = "<Error><Key>b</Key><Code>AccessDenied</Code></Error>";
        let cases = [
            (deleted("b") + &deleted("a'"), true),
            (deleted("a&#39;") + refused, true),
            (deleted("a'"), false),
            (deleted("b") + &deleted("b"), false),
            (deleted("a'") + &deleted("b") + &deleted("c"), false),
            (String::new(), false),
            ("<".to_owned(), false),
        ];
        for (results, expected) in cases {
            let response = format!("<DeleteResult>{results}</DeleteResult>");
            let is_complete = BatchFormat::S3.is_complete(request.as_bytes(), response.as_bytes());
            assert_eq!(is_complete, expected, "{results}");
        }
    }

    #[test]
    fn azure_batch_is_unwrapped_only_with_one_deletion_in_its_container() {
        let cases: [(&[&str], Option<&str>); 4] = [
            (&["/box/a%20b?sig=x"], Some("https://host/box/a%20b?sig=x")),
            (&["/box/a", "/box/b"], None),
            (&["/boxes/a"], None),
            (&[], None),
        ];
        for (targets, expected) in cases {
            let mut body = String::new();
            for (id, target) in targets.iter().enumerate() {
                body += &format!("--b\r\nContent-ID: {id}\r\n\r\nDELETE {target} HTTP/1.1\r\n");
                body += "Authorization: SharedKey a:b\r\n\r\n\r\n";
            }
            let batch = http::Request::post("https://host/box?restype=container&comp=batch");
            let batch = batch.body(HttpRequestBody::from(body + "--b--\r\n")).unwrap();

            let request = unwrap_single_deletion(&batch);

            let uri = request.as_ref().map(|request| request.uri().to_string());
            assert_eq!(uri.as_deref(), expected, "{targets:?}");
            assert!(request.is_none_or(|it| it.headers()["authorization"] == "SharedKey a:b"));
        }
    }
}
