//! The defects that a bbolt file can have, and the stable finding code of each.

use etcdr_schemas::report::{FindingKind, Severity};

use crate::findings::CORRUPT_SNAPSHOT_ADVICE;

/// A defect in a data page, a meta page, a key or the freelist of a bbolt file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[expect(missing_docs, reason = "each variant's sentence is its message")]
pub enum Problem {
    #[error("{}", describe_file_too_short(*size))]
    TooShort { size: u64 },
    #[error("neither meta page is valid")]
    NoMeta,
    #[error("this meta page is invalid, so the other meta page is used instead")]
    OneMeta,
    #[error("the meta page has an invalid page header")]
    MetaHeader,
    #[error(
        "the meta page specifies a database size of {high_water_mark} pages, but the file \
             contains only {pages}"
    )]
    HighWaterMark { high_water_mark: u64, pages: u64 },
    #[error("the meta page points to an invalid root page ({0})")]
    Root(u64),
    #[error("the meta page points to an invalid freelist page ({0})")]
    FreelistId(u64),
    #[error("the page is out of range: the database has {0} pages")]
    Range(u64),
    #[error("the page header has the wrong page ID ({0})")]
    WrongId(u64),
    #[error("the page is neither a branch nor a leaf (flags {0:#06x})")]
    Kind(u16),
    #[error("the page extends past the end of the database ({0} overflow pages)")]
    Overflow(u32),
    #[error("the page is {0} bytes long, which is larger than any page that etcd can write")]
    PageSize(u64),
    #[error("the B+ tree exceeds the maximum depth of {0} levels")]
    Depth(u32),
    #[error("the page is referenced more than once, but a page can have only one parent")]
    Shared,
    #[error("the page's data is corrupt or cannot be read from storage")]
    Unreadable,
    #[error("the page is empty, but it must contain at least one entry")]
    Empty,
    #[error("the page is referenced by the B+ tree, but was not found in the snapshot stream")]
    Lost,
    #[error("entry {0} points to data outside the page")]
    Element(u16),
    #[error("the page's keys and values are not contiguous, so a count or length field is corrupt")]
    Gap,
    #[error("entry {index} has invalid flags ({flags:#x})")]
    ElementFlags { index: u16, flags: u32 },
    #[error("entry {index} has an invalid key length ({size} bytes)")]
    KeySize { index: u16, size: u32 },
    #[error("the page's keys are out of order at entry {0}")]
    KeyOrder(u16),
    #[error("the page's first key sorts before the start key recorded in its parent page")]
    KeyBelowParent,
    #[error("the key of entry {0} is outside the page's key range")]
    KeyBeyondNext(u16),
    #[error("entry {0} has an invalid bucket header")]
    BucketHeader(u16),
    #[error("entry {0} is a key-value pair, but the root bucket may only contain nested buckets")]
    PlainInRoot(u16),
    #[error("entry {0} is a nested bucket, which etcd never creates")]
    NestedBucket(u16),
    #[error("the database exceeds the limit of {0} buckets")]
    Buckets(usize),
    #[error("the page does not contain a valid freelist")]
    FreelistPage,
    #[error("the freelist declares more entries than its pages can hold")]
    FreelistCount,
    #[error("the freelist contains page {0}, which is out of range")]
    FreelistRange(u64),
    #[error("the freelist contains page {0} twice")]
    FreelistDuplicate(u64),
    #[error("the freelist is out of order at page {0}")]
    FreelistOrder(u64),
    #[error("the page is in use, but the freelist lists it as free")]
    FreelistReachable,
    #[error("the page is not in use, but it is missing from the freelist")]
    Unreachable,
    #[error("entry {0} has a key that is not a valid etcd revision")]
    Revision(u16),
}

fn describe_file_too_short(size: u64) -> String {
    match size {
        0 => "the file is empty".to_owned(),
        _ => format!(
            "the file is only {size} bytes long, which is too small to hold the two meta pages"
        ),
    }
}

impl Problem {
    /// Returns the stable finding code. Codes are part of the report contract and never change.
    #[must_use]
    pub const fn code(self) -> &'static str {
        match self {
            Self::TooShort { .. } => "bolt.meta.size",
            Self::NoMeta | Self::OneMeta => "bolt.meta.invalid",
            Self::MetaHeader => "bolt.meta.header",
            Self::HighWaterMark { .. } => "bolt.meta.high-water-mark",
            Self::Root(_) => "bolt.meta.root",
            Self::FreelistId(_) => "bolt.meta.freelist",
            Self::Range(_) => "bolt.page.range",
            Self::WrongId(_) => "bolt.page.id",
            Self::Kind(_) => "bolt.page.kind",
            Self::Overflow(_) => "bolt.page.overflow",
            Self::PageSize(_) => "bolt.page.size",
            Self::Depth(_) => "bolt.page.depth",
            Self::Shared => "bolt.page.shared",
            Self::Empty => "bolt.page.empty",
            Self::Lost | Self::Unreadable => "bolt.page.lost",
            Self::Unreachable => "bolt.page.unreachable",
            Self::Element(_) => "bolt.element.bounds",
            Self::Gap => "bolt.element.gap",
            Self::ElementFlags { .. } => "bolt.element.flags",
            Self::KeySize { .. } => "bolt.key.size",
            Self::KeyOrder(_) => "bolt.key.order",
            Self::KeyBelowParent => "bolt.key.parent",
            Self::KeyBeyondNext(_) => "bolt.key.next",
            Self::BucketHeader(_) => "bolt.bucket.header",
            Self::PlainInRoot(_) => "bolt.bucket.plain",
            Self::NestedBucket(_) => "bolt.bucket.nested",
            Self::Buckets(_) => "bolt.bucket.count",
            Self::FreelistPage => "bolt.freelist.page",
            Self::FreelistCount => "bolt.freelist.count",
            Self::FreelistRange(_) => "bolt.freelist.range",
            Self::FreelistDuplicate(_) => "bolt.freelist.duplicate",
            Self::FreelistOrder(_) => "bolt.freelist.order",
            Self::FreelistReachable => "bolt.freelist.reachable",
            Self::Revision(_) => "etcd.key.malformed",
        }
    }

    /// Returns the finding kind for this problem, with its code, severity and advice.
    #[must_use]
    pub const fn kind(self) -> FindingKind {
        let advice = match self {
            Self::OneMeta | Self::MetaHeader => {
                "Take a new snapshot as a precaution. etcd can still start from the other meta \
                 page."
            }
            Self::FreelistOrder(_) => {
                "No action is needed. A restore discards the freelist, and etcd builds a new one."
            }
            _ => CORRUPT_SNAPSHOT_ADVICE,
        };
        FindingKind { code: self.code(), severity: self.severity(), advice, commands: &[] }
    }

    /// Returns the severity of the problem. A defect in data that etcd does not use, such as the
    /// other meta page, is only a warning.
    #[must_use]
    pub const fn severity(self) -> Severity {
        match self {
            Self::OneMeta | Self::MetaHeader | Self::FreelistOrder(_) => Severity::Warning,
            _ => Severity::Damage,
        }
    }
}
