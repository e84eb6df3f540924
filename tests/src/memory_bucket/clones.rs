//! Serves the unsigned backups of the cluster `default` under many names, without storing copies.

use std::collections::BTreeMap;

use etcdr_schemas::Sha256Digest;

use super::{Contents, Object, Reply, reply};

const ORIGINAL: &str = "default";

/// The clusters `c000000`, `c000001` and so on. Their names are as long as the original's, so their
/// objects have the listed sizes. Objects that are written to them can be read, but are not listed.
#[derive(Debug, Default)]
pub struct Clones {
    pub(super) count: usize,
    /// The pages of the original's listings, so that the server takes little CPU time.
    pages: BTreeMap<(String, String, bool), String>,
}

impl Clones {
    /// Creates `count` clones. The original must not change while they are in use.
    #[must_use]
    pub fn new(count: usize) -> Self {
        Self { count, ..Self::default() }
    }

    /// Returns the names of the clones, in order.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        (0..self.count).map(|number| format!("c{number:06}")).collect()
    }

    fn name_in<'a>(&self, key: &'a str) -> Option<&'a str> {
        let (name, _) = key.split_once('/')?;
        (name.strip_prefix('c')?.parse::<usize>().ok()? < self.count).then_some(name)
    }
}

impl Contents {
    pub(super) fn get_cloned(&self, key: &str) -> Option<Object> {
        let name = self.clones.name_in(key)?;
        let original = self.get(&key.replacen(name, ORIGINAL, 1))?;
        let Ok(text) = str::from_utf8(&original.bytes) else { return Some(original) };

        let mut text = text.replace(ORIGINAL, name);
        // The fourth line of a segment is the start of the checksum of the first three.
        if let Some((end, _)) = text.match_indices('\n').nth(2).filter(|_| key.contains(".seg.")) {
            let digest = Sha256Digest::of(&text.as_bytes()[..=end]).to_string();
            text.replace_range(end + 1..end + 17, &digest[..16]);
        }
        Some(Object { bytes: text.into(), ..original })
    }

    pub(super) fn list_clones(&mut self, prefix: &str, after: &str, is_delimited: bool) -> Reply {
        let Some(name) = self.clones.name_in(prefix) else {
            let row = |name| format!("<CommonPrefixes><Prefix>{name}/</Prefix></CommonPrefixes>");
            let rows: String = self.clones.names().into_iter().map(row).collect();
            return reply(200, format!("<ListBucketResult>{rows}</ListBucketResult>"));
        };

        let [prefix, after] = [prefix, after].map(|key| key.replacen(name, ORIGINAL, 1));
        let query = (prefix, after, is_delimited);
        if !self.clones.pages.contains_key(&query) {
            let page = self.list(&query.0, &query.1, is_delimited, &mut 0);
            self.clones.pages.insert(query.clone(), String::from_utf8_lossy(page.body()).into());
        }
        reply(200, self.clones.pages[&query].replace(ORIGINAL, name))
    }
}
