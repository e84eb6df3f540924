//! Keeps one value for each encryption key that is missing, to search the saved host files for it.

use std::collections::BTreeMap;

use etcdr_restore_engine::kubernetes::{Encoding, KeyState, encoding};
use etcdr_schemas::Revision;

/// The maximum number of encryption keys for which a value is kept.
const MAX_SAMPLES: usize = 16;

/// Samples of the values that could not be read, by provider and key name.
#[derive(Debug, Default)]
pub struct UndecryptedValues(BTreeMap<String, KeyState>);

impl UndecryptedValues {
    /// Adds a value that could not be read, if it is encrypted.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8], revision: Revision) {
        if let Encoding::Encrypted { provider, key: name } = encoding(value)
            && self.0.len() < MAX_SAMPLES
        {
            self.0.entry(format!("{provider}:{name}")).or_insert_with(|| KeyState {
                key: key.to_vec(),
                value: value.to_vec(),
                checksum: 0,
                revision,
                has_lease: false,
            });
        }
    }

    pub(super) fn samples(&self) -> impl Iterator<Item = &KeyState> {
        self.0.values()
    }
}
