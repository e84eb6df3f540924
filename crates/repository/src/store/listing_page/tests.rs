//! Tests the defects that etcdr detects in a page, and those that it leaves to object_store.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use futures_util::TryStreamExt as _;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService,
};
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStore as _, Result};

use super::*;

const PAGE: &str = "<?xml version=\"1.0\"?>\n<ListBucketResult xmlns=\"x\"><Name>b</Name><Prefix/>\
    <Contents><Key>p/a&amp;b</Key><LastModified>2027-01-02T03:04:05.678Z</LastModified>\
    <ETag>&quot;e&#34;</ETag><Size>12</Size><Owner><ID>1</ID></Owner></Contents>\
    <Contents><Size>0</Size><Key>p/c</Key><ETag>\"f\"</ETag>\
    <LastModified>2027-01-02T03:04:05+01:00</LastModified></Contents>\
    <NextContinuationToken>next</NextContinuationToken></ListBucketResult>";

/// A bucket with this first page. Its second page is `PAGE` with an empty token.
#[derive(Debug, Clone, Default)]
struct Bucket {
    first_page: String,
    queries: Arc<Mutex<Vec<String>>>,
}

impl HttpConnector for Bucket {
    fn connect(&self, _: &ClientOptions) -> Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Bucket {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let query = request.uri().query().unwrap();
        assert!(query.contains("prefix=p%2F") && !query.contains("token=&"), "{query}");
        self.queries.lock().unwrap().push(query.to_owned());

        let is_first = !query.contains("token");
        let page = if is_first { self.first_page.clone() } else { PAGE.replace("next", "") };
        Ok(HttpResponse::new(page.into()))
    }
}

fn open(bucket: Bucket) -> AmazonS3 {
    AmazonS3Builder::new()
        .with_bucket_name("b")
        .with_region("r")
        .with_endpoint("http://127.0.0.1:1")
        .with_access_key_id("id")
        .with_secret_access_key("secret")
        .with_skip_signature(true)
        .with_http_connector(bucket)
        .build()
        .unwrap()
}

/// Returns the keys that object_store lists, or `None` if it fails.
async fn list_keys(first_page: &str) -> Option<Vec<String>> {
    let store = open(Bucket { first_page: first_page.to_owned(), ..Bucket::default() });
    let listing = store.list(Some(&Path::from("p")));
    listing.map_ok(|object| object.location.to_string()).try_collect().await.ok()
}

#[test]
fn truncated_page_needs_a_token() {
    let truncated = "<IsTruncated>true</IsTruncated>";
    let token = "<NextContinuationToken>a</NextContinuationToken>";
    // The elements before and after the objects, and whether the page is rejected.
    let cases = [
        ("", "", false),
        ("<IsTruncated>false</IsTruncated>", "", false),
        (truncated, token, false),
        (token, truncated, false),
        (truncated, "", true),
        ("", truncated, true),
        ("<s3:IsTruncated> True\n</s3:IsTruncated>", "", true),
        (truncated, "<NextContinuationToken/>", true),
        (truncated, "<NextContinuationToken></NextContinuationToken>", true),
        (truncated, "<ContinuationToken>a</ContinuationToken>", true),
        (truncated, "<NextMarker>a</NextMarker>", true),
    ];
    for (before, after, is_rejected) in cases {
        let objects = "<Contents><Key>IsTruncated>true</Key></Contents>";
        let page = format!("<ListBucketResult>{before}{objects}{after}</ListBucketResult>");
        let expected = is_rejected.then_some(PageDefect::NoContinuationToken);
        assert_eq!(find_defect(page.as_bytes(), "List"), expected, "{page}");
    }
}

#[tokio::test]
async fn usual_page_is_followed_by_the_next() {
    assert_eq!(list_keys(PAGE).await.unwrap(), ["p/a&b", "p/c", "p/a&b", "p/c"]);
}

#[tokio::test]
async fn listing_from_an_offset_sends_it_with_each_request() {
    let bucket = Bucket { first_page: PAGE.to_owned(), ..Bucket::default() };
    let listing = open(bucket.clone()).list_with_offset(Some(&"p".into()), &"p/a".into());
    assert_eq!(listing.try_collect::<Vec<_>>().await.unwrap().len(), 4);

    let first = "list-type=2&prefix=p%2F&start-after=p%2Fa";
    let second = format!("continuation-token=next&{first}");
    assert_eq!(*bucket.queries.lock().unwrap(), [first, &second]);
}

#[tokio::test]
async fn unusual_page_lists_every_object_or_fails() {
    // A replacement in the page, and the second key unless the listing fails.
    for (usual, unusual, second_key) in [
        ("p/c", "<![CDATA[p/c]]>", Some("p/c")),
        ("p/c", "p/<!-- x -->c", Some("p/c")),
        ("p/c", " p/ é ", Some(" p/ é ")),
        ("p/c", "p/%2F+c", Some("p/%2F+c")),
        ("p/c", "p//c", None),
        ("p/c", "p/&#1;", None),
        ("p/c", "p/&x;", None),
        ("p/c", "p/c</Key><Key>p/d", None),
        ("\"f\"", "", Some("p/c")),
        ("<ETag>\"f\"</ETag>", "<ETag/>", Some("p/c")),
        ("<ETag>\"f\"</ETag>", "", Some("p/c")),
        ("<Size>0</Size>", "", None),
        (">12<", ">-1<", None),
        ("+01:00", " UTC", Some("p/c")),
        ("<ID>1</ID>", "<Key>other</Key>", Some("p/c")),
        ("<Prefix/>", "<Contents/>", None),
        ("><", ">\n  <", Some("p/c")),
        ("<?xml", "\u{feff}<?xml", Some("p/c")),
    ] {
        assert!(PAGE.contains(usual), "{usual}");
        let expected = second_key.map(|key| format!("p/a&b,{key},p/a&b,p/c"));
        let keys = list_keys(&PAGE.replace(usual, unusual)).await;
        assert_eq!(keys.map(|keys| keys.join(",")), expected, "{unusual}");
    }
}

#[tokio::test]
async fn page_that_is_cut_off_fails() {
    for len in 0..PAGE.len() {
        assert_eq!(list_keys(&PAGE[..len]).await, None, "{len}");
    }
}

#[tokio::test]
async fn missing_byte_drops_no_object() {
    for at in 0..PAGE.len() {
        let page = [&PAGE[..at], &PAGE[at + 1..]].concat();
        if let Some(keys) = list_keys(&page).await {
            assert_eq!(keys.len(), 4, "{page}");
        }
    }
}
