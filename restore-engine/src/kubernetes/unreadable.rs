//! Distinguishes a damaged value from one that etcdr merely does not understand.

/// The maximum size of a value to parse, and of one that is decompressed or converted from CBOR. An
/// API server accepts requests of up to 3 MiB, and compresses values of up to 1,472 KiB.
pub(super) const MAX_OBJECT_BYTES: usize = 4 << 20;

/// The reason why a value cannot be read. Each text is a lowercase clause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unreadable {
    /// The value starts like a known encoding and breaks its rules, so no API server can read it.
    Malformed(&'static str),
    /// The encoding is unknown, or the value exceeds one of etcdr's limits. The value may be
    /// intact, so this is no evidence of damage or of a wrong key.
    Unknown(&'static str),
}

impl Unreadable {
    pub(super) const TOO_LARGE: Self = Self::Unknown("the value expands to more than 4 MiB");

    /// Returns the description, for use at the end of a sentence.
    #[must_use]
    pub const fn text(self) -> &'static str {
        match self {
            Self::Malformed(text) | Self::Unknown(text) => text,
        }
    }
}
