//! Compares each listing with the one that object_store makes of the same pages.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{HttpClient, HttpConnector, HttpRequest, HttpService};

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
    /// The query of each request, and whether its objects were extracted.
    requests: Arc<Mutex<Vec<(String, bool)>>>,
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
        let is_first = !query.contains("token");
        let page = if is_first { self.first_page.clone() } else { PAGE.replace("next", "") };
        let response = HttpResponse::new(page.into());

        let extracts = request.extensions().get::<AcceptsExtractedObjects>().is_some();
        self.requests.lock().unwrap().push((query.to_owned(), extracts));
        if extracts { extract_objects(response).await } else { Ok(response) }
    }
}

fn builder(bucket: Bucket) -> AmazonS3Builder {
    AmazonS3Builder::new()
        .with_bucket_name("b")
        .with_region("r")
        .with_endpoint("http://127.0.0.1:1")
        .with_access_key_id("id")
        .with_secret_access_key("secret")
        .with_http_connector(bucket)
}

/// Returns the listing on which both clients agree, or `None` if both fail.
async fn list_both_ways(page: &str) -> Option<Vec<ObjectMeta>> {
    let builder = builder(Bucket { first_page: page.to_owned(), ..Bucket::default() });
    let store = builder.clone().build().unwrap();

    let prefix = Path::from("p");
    let expected: Option<Vec<_>> = store.list(Some(&prefix)).try_collect().await.ok();
    let found: Option<Vec<_>> =
        with_fast_listings(store, &builder).list(Some(&prefix)).try_collect().await.ok();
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
async fn listing_from_an_offset_sends_the_same_requests() {
    let (prefix, offset) = (Path::from("p"), Path::from("p/a"));
    for (express, extracts) in [("false", true), ("true", false), ("1", false)] {
        let bucket = Bucket { first_page: PAGE.to_owned(), ..Bucket::default() };
        let store = builder(bucket.clone()).build().unwrap();
        let settings = builder(bucket.clone()).with_config(AmazonS3ConfigKey::S3Express, express);

        let expected: Vec<_> =
            store.list_with_offset(Some(&prefix), &offset).try_collect().await.unwrap();
        let mut requests = std::mem::take(&mut *bucket.requests.lock().unwrap());
        requests.iter_mut().for_each(|request| request.1 = extracts);

        let found = with_fast_listings(store, &settings).list_with_offset(Some(&prefix), &offset);
        assert_eq!(found.try_collect::<Vec<_>>().await.unwrap(), expected, "{express}");
        assert_eq!(*bucket.requests.lock().unwrap(), requests, "{express}");
    }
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
