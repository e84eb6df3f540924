//! Lists an S3 bucket with less CPU time than object_store, whose deserializer allocates for every
//! XML tag. With many clusters, that is most of the work of `status`.
//!
//! The HTTP client moves the objects of a page into an extension of the response, and object_store
//! parses the rest. A page with anything unusual is passed on unchanged, so only object_store
//! decides what is invalid.

use chrono::DateTime;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::{HttpError, HttpResponse};
use object_store::list::{PaginatedListOptions, PaginatedListResult, PaginatedListStore as _};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore as _, Result};
use quick_xml::Reader;
use quick_xml::escape::unescape;
use quick_xml::events::Event;

use super::custom_listing::{CustomListingStore, Entries};

/// The extension of a request whose sender looks for [`ExtractedObjects`].
#[derive(Clone)]
pub(super) struct AcceptsExtractedObjects;

/// The extension of a response with the objects that were removed from its body.
#[derive(Clone)]
struct ExtractedObjects(Vec<ObjectMeta>);

/// Moves the objects of a listing from the body of `response` to its extensions, if possible.
pub(super) async fn extract_objects(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (mut parts, body) = response.into_parts();
    let mut page = body.bytes().await?;
    if let Some((objects, rest)) = str::from_utf8(&page).ok().and_then(split_page) {
        parts.extensions.insert(ExtractedObjects(objects));
        parts.headers.remove(http::header::CONTENT_LENGTH);
        page = rest.into();
    }
    Ok(HttpResponse::from_parts(parts, page.into()))
}

/// Returns the objects of a page, and the page without them.
fn split_page(page: &str) -> Option<(Vec<ObjectMeta>, String)> {
    let mut reader = Reader::from_str(page);
    let mut objects = Vec::new();
    let mut rest = String::new();
    let mut is_in_root = false;
    loop {
        let before = page.len() - reader.get_ref().len();
        match reader.read_event().ok()? {
            Event::Start(_) if !is_in_root => is_in_root = true,
            Event::Start(tag) if tag.local_name().as_ref() == b"Contents" => {
                objects.push(read_object(page, &mut reader)?);
                continue;
            }
            Event::Start(tag) => {
                reader.read_to_end(tag.name()).ok()?;
            }
            Event::Decl(_) | Event::Empty(_) | Event::Text(_) => {}
            Event::End(_) => return Some((objects, rest + page.get(before..)?)),
            _ => return None,
        }
        rest.push_str(page.get(before..page.len() - reader.get_ref().len())?);
    }
}

/// Reads the rest of a `Contents` element of `page`.
fn read_object(page: &str, reader: &mut Reader<&[u8]>) -> Option<ObjectMeta> {
    let [mut key, mut size, mut time, mut e_tag]: [Option<&str>; 4] = Default::default();
    loop {
        let tag = match reader.read_event().ok()? {
            Event::Start(tag) => tag,
            Event::End(_) => break,
            _ => return None,
        };
        let start = page.len() - reader.get_ref().len();
        let span = reader.read_to_end(tag.name()).ok()?;
        let field = match tag.local_name().as_ref() {
            b"Key" => &mut key,
            b"Size" => &mut size,
            b"LastModified" => &mut time,
            b"ETag" => &mut e_tag,
            _ => continue,
        };
        let text = page.get(start..)?.get(..usize::try_from(span.end - span.start).ok()?)?;
        if !is_plain(text) || field.replace(text).is_some() {
            return None;
        }
    }

    Some(ObjectMeta {
        location: Path::parse(unescape(key?).ok()?).ok()?,
        last_modified: DateTime::parse_from_rfc3339(time?).ok()?.to_utc(),
        size: size?.parse().ok()?,
        e_tag: Some(unescape(e_tag?).ok()?.into_owned()),
        version: None,
    })
}

/// Returns `true` if `text` is not empty, and has neither markup nor anything to trim.
fn is_plain(text: &str) -> bool {
    // Without an early exit, the compiler checks many bytes at once.
    let add_byte = |is_plain, byte: u8| is_plain & byte.is_ascii_graphic() & (byte != b'<');
    text.bytes().fold(!text.is_empty(), add_byte)
}

/// Wraps the S3 client from `builder` so that its listings accept extracted objects.
pub(super) fn with_fast_listings(
    store: AmazonS3,
    builder: &AmazonS3Builder,
) -> CustomListingStore<AmazonS3> {
    let express = builder.get_config_value(&AmazonS3ConfigKey::S3Express);
    if express.is_none_or(|value| value == "false") {
        return CustomListingStore { store, list: list_objects };
    }
    // A directory bucket accepts no offset, so object_store filters its listing.
    let list = |store: &AmazonS3, prefix: Option<&Path>, offset: Option<&Path>| match offset {
        Some(offset) => store.list_with_offset(prefix, offset),
        None => list_objects(store, prefix, None),
    };
    CustomListingStore { store, list }
}

fn list_objects(store: &AmazonS3, prefix: Option<&Path>, offset: Option<&Path>) -> Entries {
    let store = store.clone();
    let prefix = prefix.filter(|it| !it.as_ref().is_empty()).map(|it| format!("{it}/"));
    let first = PaginatedListOptions { offset: offset.map(Path::to_string), ..Default::default() };
    let pages = stream::try_unfold(Some(first), move |request| {
        let (store, prefix) = (store.clone(), prefix.clone());
        async move {
            let Some(request) = request else { return Ok(None) };
            read_page(&store, prefix.as_deref(), request).await.map(Some)
        }
    });
    pages.map_ok(|objects| stream::iter(objects).map(Ok)).try_flatten().boxed()
}

/// Returns the objects of one page, and the request for the next page if there is one.
async fn read_page(
    store: &AmazonS3,
    prefix: Option<&str>,
    mut request: PaginatedListOptions,
) -> Result<(Vec<ObjectMeta>, Option<PaginatedListOptions>)> {
    let offset = request.offset.clone();
    request.extensions.insert(AcceptsExtractedObjects);
    let PaginatedListResult { mut result, page_token } =
        store.list_paginated(prefix, request).await?;
    if let Some(ExtractedObjects(objects)) = result.extensions.remove() {
        result.objects.extend(objects);
    }

    let has_next = page_token.as_ref().is_some_and(|token| !token.is_empty());
    let next = has_next.then(|| PaginatedListOptions { offset, page_token, ..Default::default() });
    Ok((result.objects, next))
}

#[cfg(test)]
mod tests;
