//! The previous names of renamed public items, kept for compatibility.

use crate::{LANES, Sha256State};

impl Sha256State {
    /// Renamed to [`Self::advance_sections`].
    #[deprecated(note = "renamed to `advance_sections`")]
    pub fn after_each(before: [Self; LANES], sections: [&[u8]; LANES]) -> [Self; LANES] {
        Self::advance_sections(before, sections)
    }
}
