//! Formats sizes in messages.

/// A number of bytes, displayed with a binary unit.
pub(crate) struct ByteSize(pub(crate) u64);

impl std::fmt::Display for ByteSize {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        const UNITS: [&str; 6] = ["bytes", "KiB", "MiB", "GiB", "TiB", "PiB"];

        let mut whole = self.0;
        let mut tenths = 0;
        let mut unit_index = 0;
        while whole >= 1024 && unit_index + 1 < UNITS.len() {
            tenths = whole % 1024 * 10 / 1024;
            whole /= 1024;
            unit_index += 1;
        }

        let unit = UNITS.get(unit_index).copied().unwrap_or_default();
        if unit == "bytes" || whole >= 100 {
            write!(f, "{whole} {unit}")
        } else {
            write!(f, "{whole}.{tenths} {unit}")
        }
    }
}
