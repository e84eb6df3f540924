//! Detects the successful responses that object_store would take for the end of a listing.
//!
//! object_store reads neither the name of the root element nor `IsTruncated`. S3 and Google Cloud
//! Storage send that flag. Azure has only a marker, which nothing can contradict.

use quick_xml::Reader;
use quick_xml::events::Event;

/// The reason why a page does not show which objects exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PageDefect {
    /// The response is another document, such as a proxy's HTML page.
    NotAListing,
    /// More keys follow, but the page has no token with which to request them.
    NoContinuationToken,
}

/// Returns the defect of a page whose root element must have a name that starts with `root`.
pub(super) fn find_defect(page: &[u8], root: &str) -> Option<PageDefect> {
    let mut reader = Reader::from_reader(page);
    if !enter_root(&mut reader, root) {
        return Some(PageDefect::NotAListing);
    }

    // object_store rejects invalid XML itself. Both fields usually precede the objects.
    let mut is_truncated = false;
    while let Ok(event) = reader.read_event() {
        let tag = match event {
            Event::Start(tag) => tag,
            Event::End(_) | Event::Eof => break,
            _ => continue,
        };
        let rest = *reader.get_ref();
        let span = reader.read_to_end(tag.name()).ok()?;
        let text = rest.get(..usize::try_from(span.end - span.start).ok()?)?.trim_ascii();

        match tag.local_name().as_ref() {
            "IsTruncated" if is_true(text) => is_truncated = true,
            "IsTruncated" => return None,
            "NextContinuationToken" if !text.is_empty() => return None,
            _ => {}
        }
    }
    is_truncated.then_some(PageDefect::NoContinuationToken)
}

/// Reads the opening tag of the root element, and returns `true` if its name starts with `prefix`.
fn enter_root(reader: &mut Reader<&[u8]>, prefix: &str) -> bool {
    loop {
        match reader.read_event() {
            Ok(Event::Start(root) | Event::Empty(root)) => {
                return root.local_name().as_ref().starts_with(prefix);
            }
            Ok(Event::Eof) | Err(_) => return false,
            Ok(_) => {}
        }
    }
}

fn is_true(text: &[u8]) -> bool {
    text.eq_ignore_ascii_case(b"true") || text == b"1"
}

#[cfg(test)]
mod tests;
