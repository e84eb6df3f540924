//! Compares each listing with the one that object_store makes of the same pages.

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::aws::AmazonS3Builder;
use object_store::client::{HttpClient, HttpConnector, HttpRequest, HttpService};

use super::*;

const PAGE: &str = "<?xml version=\"1.0\"?>\n<ListBucketResult xmlns=\"x\"><Name>b</Name><Prefix/>\
    <Contents><Key>p/a&amp;b</Key><LastModified>2027-01-02T03:04:05.678Z</LastModified>\
    <ETag>&quot;e&#34;</ETag><Size>12</Size><Owner><ID>1</ID></Owner></Contents>\
    <Contents><Size>0</Size><Key>p/c</Key><ETag>\"f\"</ETag>\
    <LastModified>2027-01-02T03:04:05+01:00</LastModified></Contents>\
    <NextContinuationToken>next</NextContinuationToken></ListBucketResult>";

/// A bucket with this first page. Its second page is `PAGE` with an empty token.
#[derive(Debug, Clone)]
struct Bucket(String);

impl HttpConnector for Bucket {
    fn connect(&self, _: &ClientOptions) -> Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Bucket {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let query = request.uri().query().unwrap();
        assert!(query.ends_with("prefix=p%2F") && !query.contains("token=&"), "{query}");
        let page = if query.contains("token") { PAGE.replace("next", "") } else { self.0.clone() };
        let response = HttpResponse::new(page.into());
        match request.extensions().get() {
            Some(AcceptsExtractedObjects) => extract_objects(response).await,
            None => Ok(response),
        }
    }
}

/// Returns the listing on which both clients agree, or `None` if both fail.
async fn list_both_ways(page: &str) -> Option<Vec<ObjectMeta>> {
    let builder = AmazonS3Builder::new()
        .with_bucket_name("b")
        .with_endpoint("http://127.0.0.1:1")
        .with_access_key_id("id")
        .with_secret_access_key("secret");
    let store = builder.with_http_connector(Bucket(page.to_owned())).build().unwrap();

    let prefix = Path::from("p");
    let expected: Option<Vec<_>> = store.list(Some(&prefix)).try_collect().await.ok();
    let found: Option<Vec<_>> =
        with_fast_listings(store).list(Some(&prefix)).try_collect().await.ok();
    assert_eq!(found, expected, "{page}");
    found
}

#[tokio::test]
async fn usual_page_is_split_and_followed_by_the_next() {
    let (objects, rest) = split_page(PAGE).unwrap();
    assert!(!rest.contains("Contents"), "{rest}");
    assert_eq!(list_both_ways(PAGE).await.unwrap(), [&objects[..], &objects].concat());
    assert_eq!(objects[0].location.as_ref(), "p/a&b");
}

#[tokio::test]
async fn unusual_pages_give_the_same_result() {
    for (usual, unusual) in [
        ("p/c", "<![CDATA[p/c]]>"),
        ("p/c", "p/<!-- x -->c"),
        ("p/c", " p/ é "),
        ("p/c", "p//c"),
        ("p/c", "p/&#1;"),
        ("p/c", "p/&x;"),
        ("p/c", "p/c</Key><Key>p/d"),
        ("\"f\"", ""),
        ("<ETag>\"f\"</ETag>", "<ETag/>"),
        ("<ETag>\"f\"</ETag>", ""),
        ("<Size>0</Size>", ""),
        (">12<", ">-1<"),
        ("+01:00", " UTC"),
        ("<ID>1</ID>", "<Key>other</Key>"),
        ("<Prefix/>", "<Contents/>"),
        ("><", ">\n  <"),
        ("<?xml", "\u{feff}<?xml"),
    ] {
        assert!(PAGE.contains(usual), "{usual}");
        list_both_ways(&PAGE.replace(usual, unusual)).await;
    }
}

#[tokio::test]
async fn missing_bytes_give_the_same_result() {
    for at in 0..PAGE.len() {
        assert_eq!(list_both_ways(&PAGE[..at]).await, None, "{at}");
        list_both_ways(&[&PAGE[..at], &PAGE[at + 1..]].concat()).await;
    }
}
