//! The previous names of renamed public items, kept for compatibility.

use crate::{SIMD_LANES, Sha256State};

impl Sha256State {
    /// Renamed to [`Self::advance_sections`].
    #[deprecated(note = "renamed to `advance_sections`")]
    pub fn after_each(
        before: [Self; SIMD_LANES],
        sections: [&[u8]; SIMD_LANES],
    ) -> [Self; SIMD_LANES] {
        Self::advance_sections(before, sections)
    }
}
