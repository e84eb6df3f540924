//! Recognizes the data of a Kubernetes API server in a streamed database.

use std::io;

use bytes::Bytes;

use super::intake::{DatabaseExtractor, DatabaseLayout, DatabaseSink};
use super::leaves::{KeyBucketLeafScanner, WholePages};
use crate::error::{Error, Result};
use crate::format::bolt::page::Node;
use crate::format::bolt::{Root, parse_bucket, parse_inline_bucket_page};
use crate::format::buckets;
use crate::format::mvcc::{KeyValue, RowKey};
use crate::kubernetes::is_api_server_record;

/// Returns `true` if a snapshot file or raw database has a record of an API server, even in a free
/// page. The result depends only on the bytes. Reading stops at the first such record.
///
/// # Errors
/// Fails if the input cannot be read or is not a database.
pub fn has_kubernetes_data(chunks: impl Iterator<Item = io::Result<Bytes>>) -> Result<bool> {
    let mut extractor = DatabaseExtractor::for_any_format(u64::MAX);
    let mut search = RecordSearch::default();
    for chunk in chunks {
        extractor.push(&chunk.map_err(|source| Error::Source { source })?, &mut search)?;
        if search.is_found {
            return Ok(true);
        }
    }
    extractor.flush(&mut search)?;
    Ok(search.is_found)
}

#[derive(Default)]
struct RecordSearch {
    pages: Option<(WholePages, KeyBucketLeafScanner)>,
    is_found: bool,
}

impl DatabaseSink for RecordSearch {
    fn begin(&mut self, layout: &DatabaseLayout) -> Result<()> {
        let page_size = layout.meta.page_size as usize;
        let scanner = KeyBucketLeafScanner::new(page_size).with_all_buckets();
        self.pages = Some((WholePages::new(page_size), scanner));
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        let Some((input, scanner)) = &mut self.pages else { return Ok(()) };
        input.push(bytes, |pages| {
            // A leaf that exceeds the scanner's limits is skipped. Kubernetes data has many others.
            let _ = scanner.push(pages, &mut |header, node| {
                self.is_found |= has_record(*node) || has_inline_record(header.id, *node);
            });
        });
        Ok(())
    }
}

fn has_record(node: Node<'_>) -> bool {
    if !node.is_leaf() {
        return false;
    }
    let records = node.rows().flatten().filter(|row| RowKey::parse(row.key).is_some());
    let mut records = records.filter_map(|row| KeyValue::parse(row.value));
    records.any(|record| is_api_server_record(record.key, record.value))
}

/// A small `key` bucket has no pages of its own, and is stored in a leaf of the root bucket.
fn has_inline_record(page: u64, node: Node<'_>) -> bool {
    if !node.is_leaf() {
        return false;
    }
    for (index, row) in (0..).zip(node.rows().flatten()) {
        if row.key == buckets::KEY
            && let Ok(bucket) = parse_bucket(page, index, row)
            && let Root::Inline { image, .. } = &bucket.root
        {
            return parse_inline_bucket_page(image).is_ok_and(has_record);
        }
    }
    false
}
