//! Derives from Kubernetes data which files a recovery needs, and looks for them in host files.
//!
//! The data of k3s and RKE2 contains all of these, and needs only its server token instead.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::ops::ControlFlow;

use etcdr_node::Client;
use etcdr_platform::cluster_keys::{has_cluster_ca, has_service_account_key};
use etcdr_platform::saved::regular_file_content;
use etcdr_platform::snapshot_files::{SavedFileSearch, Searched};
use etcdr_repository::HostFile;
use etcdr_restore_engine::kubernetes::{
    ENCRYPTED_PREFIX, Encoding, Object, UnknownFields, encoding,
};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::scan::Rows;
use etcdr_schemas::escape::escape;
use etcdr_schemas::pb::etcd::RangeRequest;
use etcdr_schemas::{ReadAt, Revision, Sha256Digest, SnapshotId};
use etcdr_setup::support::at_rest::{EncryptionConfig, KeyCheck};
use tokio::task::spawn_blocking;

use super::coverage::MAX_SEARCHED_SNAPSHOTS;
use crate::Error;

/// Every Kubernetes cluster has this namespace.
const NAMESPACE_KEY: &[u8] = b"/registry/namespaces/kube-system";
/// The ConfigMap with the certificates of the cluster's CA.
const ROOT_CA_KEY: &[u8] = b"/registry/configmaps/kube-system/kube-root-ca.crt";
const SECRETS: (&[u8], &[u8]) = (b"/registry/secrets/", b"/registry/secrets0");

/// The number of Secrets that are read from a live cluster.
const SAMPLED_SECRETS: i64 = 2;
const MAX_ENCRYPTION_KEYS: usize = 32;
const MAX_CONFIGS: usize = 1000;
/// The maximum number of encrypted objects whose later versions are followed.
const MAX_FOLLOWED_OBJECTS: usize = 1_000_000;

type ScanResult = etcdr_restore_engine::Result<Vec<Need>>;

/// Something that a recovery needs in addition to etcd's data.
#[derive(Clone, PartialEq, Eq)]
pub enum Need {
    /// The provider and the key of encrypted values, with one of them and its etcd key.
    EncryptionKey {
        /// The provider in the prefix of the values, such as `aescbc`.
        provider: String,
        /// The name of the key in the encryption configuration.
        name: String,
        /// An etcd key and its encrypted value, on which a candidate is tried.
        sample: (Vec<u8>, Vec<u8>),
        /// The number of values that need this key.
        value_count: usize,
    },
    /// The cluster's CA. The data may have its certificate.
    ClusterCa(Option<Vec<u8>>),
    /// The key that signs the tokens of service accounts.
    ServiceAccountKey,
}

impl Need {
    /// Returns the need of an encrypted value.
    fn of_value(key: &[u8], value: &[u8]) -> Option<Self> {
        let Encoding::Encrypted { provider, key: name } = encoding(value) else { return None };
        let sample = (key.to_vec(), value.to_vec());
        Some(Self::EncryptionKey {
            provider: provider.to_owned(),
            name: name.to_owned(),
            sample,
            value_count: 1,
        })
    }

    /// Returns `true` if data cannot be read without it. The key of a KMS is never in a file.
    pub fn is_irreplaceable(&self) -> bool {
        matches!(self, Self::EncryptionKey { provider, .. } if !provider.starts_with("kms"))
    }

    /// Returns the number of values that cannot be read without it.
    pub const fn value_count(&self) -> usize {
        if let Self::EncryptionKey { value_count, .. } = self { *value_count } else { 0 }
    }

    /// Tries only one value of an encryption key.
    pub fn is_met_by(&self, files: &[HostFile]) -> bool {
        match self {
            Self::EncryptionKey { sample: (key, value), .. } => {
                configs_in(files).any(|config| config.open(key, value).is_some())
            }
            Self::ClusterCa(published) => has_cluster_ca(files, published.as_deref()),
            Self::ServiceAccountKey => has_service_account_key(files),
        }
    }

    /// Like [`Self::is_met_by`], but `false` for an encryption key that may still be a wrong one.
    fn is_proved_by(&self, files: &[HostFile]) -> bool {
        match self {
            Self::EncryptionKey { sample: (key, value), .. } if self.is_irreplaceable() => {
                configs_in(files).any(|config| config.check_key(key, value) == KeyCheck::Passed)
            }
            _ => self.is_met_by(files),
        }
    }

    fn is_unchecked_with(&self, configs: &[EncryptionConfig]) -> bool {
        let Self::EncryptionKey { sample: (key, value), .. } = self else { return false };
        configs.iter().any(|config| config.check_key(key, value) == KeyCheck::Unchecked)
    }
}

/// Returns the certificates in the ConfigMap of the cluster's CA, or `None` if it is not readable.
fn published_certificates(value: &[u8]) -> Option<Vec<u8>> {
    let object = Object::plain(ROOT_CA_KEY, value).decode(UnknownFields::Omitted)?.json;
    Some(object["data"]["ca.crt"].as_str()?.into())
}

fn configs_in(files: &[HostFile]) -> impl Iterator<Item = EncryptionConfig> {
    let texts = files.iter().filter_map(|it| str::from_utf8(regular_file_content(it)?).ok());
    let candidates = texts.filter(|text| text.contains("providers"));
    candidates.filter_map(|text| EncryptionConfig::parse(text).ok())
}

fn is_readable(configs: &[EncryptionConfig], key: &[u8], value: &[u8]) -> bool {
    configs.iter().any(|config| config.open(key, value).is_some())
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::EncryptionKey { provider, name, .. } => {
                let (provider, name) = (escape(provider), escape(name));
                write!(f, "the EncryptionConfiguration with {provider} key {name}")
            }
            Self::ClusterCa(_) => f.write_str("the cluster's CA"),
            Self::ServiceAccountKey => f.write_str("the service account key"),
        }
    }
}

impl fmt::Debug for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Lists `needs` in a sentence.
pub fn describe(needs: &[Need]) -> String {
    needs.iter().map(Need::to_string).collect::<Vec<_>>().join(", ")
}

/// Derives the needs of the current values from records in revision order.
#[derive(Default)]
struct NeedCollector {
    is_kubernetes: bool,
    root_ca: Option<Vec<u8>>,
    /// The need of each encryption key, with its newest value.
    encryption_keys: Vec<Need>,
    /// The index of the encryption key of each current encrypted value.
    key_of_object: HashMap<Sha256Digest, usize>,
}

impl NeedCollector {
    /// Takes note of a record. A deletion has no value.
    fn add(&mut self, key: &[u8], value: Option<&[u8]>) {
        let need = value.and_then(|value| Need::of_value(key, value));
        if key == NAMESPACE_KEY {
            self.is_kubernetes = value.is_some();
        } else if key == ROOT_CA_KEY {
            self.root_ca = value.and_then(published_certificates);
        }

        let object = Sha256Digest::of(key);
        self.key_of_object.remove(&object);
        if let Some(index) = need.and_then(|need| self.keep_newest(need))
            && self.key_of_object.len() < MAX_FOLLOWED_OBJECTS
        {
            self.key_of_object.insert(object, index);
        }
    }

    fn keep_newest(&mut self, need: Need) -> Option<usize> {
        let name = need.to_string();
        let known = self.encryption_keys.iter().position(|known| known.to_string() == name);
        let index = known.unwrap_or(self.encryption_keys.len());
        match self.encryption_keys.get_mut(index) {
            Some(known) => *known = need,
            None if index < MAX_ENCRYPTION_KEYS => self.encryption_keys.push(need),
            None => return None,
        }
        Some(index)
    }

    fn finish(self) -> Vec<Need> {
        let mut needs = self.encryption_keys;
        for (index, need) in needs.iter_mut().enumerate() {
            if let Need::EncryptionKey { value_count, .. } = need {
                *value_count = self.key_of_object.values().filter(|used| **used == index).count();
            }
        }
        needs.retain(|need| need.value_count() > 0);
        if self.is_kubernetes {
            needs.extend([Need::ClusterCa(self.root_ca), Need::ServiceAccountKey]);
        }
        needs
    }
}

/// Returns the needs of the current values in a database, except the keys of the values that one of
/// `configs` decrypts. This function blocks.
pub fn of_database<R: ReadAt>(rows: &Rows<R>, configs: &[EncryptionConfig]) -> ScanResult {
    let select = |row: RowKey, record: &KeyValue<'_>| {
        let is_encrypted = record.value.starts_with(ENCRYPTED_PREFIX);
        let has_need = if is_encrypted {
            !is_readable(configs, record.key, record.value)
        } else {
            [NAMESPACE_KEY, ROOT_CA_KEY].contains(&record.key)
        };
        // Any other record of Kubernetes may replace an encrypted one.
        if !has_need && !is_encrypted && !record.key.starts_with(b"/registry/") {
            return None;
        }
        let value = (has_need && !row.tombstone).then(|| record.value.to_vec());
        let size = record.key.len() + value.as_ref().map_or(0, Vec::len);
        Some(((record.key.to_vec(), value), size))
    };
    let mut collector = NeedCollector::default();
    rows.select(&select, &mut |(key, value)| collector.add(&key, value.as_deref()))?;
    Ok(collector.finish())
}

/// Returns the needs that a few keys of a live cluster show.
pub async fn of_cluster(client: &Client) -> Result<Vec<Need>, etcdr_node::Error> {
    let mut collector = NeedCollector::default();
    for (key, end) in [(NAMESPACE_KEY, &[][..]), (ROOT_CA_KEY, &[]), SECRETS] {
        let (key, range_end) = (key.to_vec().into(), end.to_vec().into());
        let request =
            RangeRequest { key, range_end, limit: SAMPLED_SECRETS, ..RangeRequest::default() };
        for record in client.range(request).await?.kvs {
            collector.add(&record.key, Some(&record.value));
        }
    }
    Ok(collector.finish())
}

/// What the host files of all hosts provide for some needs.
pub struct Provision {
    /// The needs that no saved file meets.
    pub missing: Vec<Need>,
    /// The encryption keys that may be among the files, but that no value confirms.
    pub unchecked: Vec<Need>,
    /// `false` if none of the searched snapshots has host files.
    pub has_host_files: bool,
    /// The distinct configurations among the searched files.
    pub(crate) configs: Vec<EncryptionConfig>,
}

/// Looks for the `needs` of the data at `revision`, in snapshots from before and after it.
///
/// Different keys can have one name, so one value proves nothing about the others. `rescan`
/// returns the needs that remain with some configurations, and may block.
pub async fn provide_needs(
    search: SavedFileSearch<'_>,
    needs: Vec<Need>,
    revision: Revision,
    rescan: impl Fn(&[EncryptionConfig]) -> ScanResult + Send + 'static,
) -> Result<Provision, Error> {
    let has_encrypted_values = needs.iter().any(Need::is_irreplaceable);
    let ids = select_near(&search.list().await?, revision);
    let mut found = Provision {
        missing: needs,
        unchecked: Vec::new(),
        has_host_files: false,
        configs: Vec::new(),
    };
    let visit = |_, files: &[HostFile]| {
        found.add(files);
        if found.missing.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    let searched = search.run(ids.clone(), visit).await?;
    found.has_host_files = !matches!(searched, Searched::NoHostFiles);
    if !has_encrypted_values || found.configs.is_empty() {
        return Ok(found);
    }

    let (mut found, rescan) = found.try_every_value(rescan).await?;
    if found.missing.is_empty() || !matches!(searched, Searched::Found(())) {
        return Ok(found);
    }

    // The search ended early, and the other snapshots may have another key of the same name.
    let visit = |_, files: &[HostFile]| {
        found.add(files);
        ControlFlow::<()>::Continue(())
    };
    let searched = search.run(ids, visit).await;
    let (found, _) = found.try_every_value(rescan).await?;
    if !found.missing.is_empty() {
        searched?;
    }
    Ok(found)
}

impl Provision {
    fn add(&mut self, files: &[HostFile]) {
        self.missing.retain(|need| !need.is_proved_by(files));
        for config in configs_in(files) {
            if self.configs.len() < MAX_CONFIGS && !self.configs.contains(&config) {
                self.configs.push(config);
            }
        }
    }

    /// Replaces the missing encryption keys with those that `rescan` finds, and hands it back.
    async fn try_every_value<F>(mut self, rescan: F) -> Result<(Self, F), Error>
    where
        F: Fn(&[EncryptionConfig]) -> ScanResult + Send + 'static,
    {
        let scan = move || {
            let unchecked =
                self.missing.iter().filter(|need| need.is_unchecked_with(&self.configs));
            self.unchecked.extend(unchecked.cloned());
            let unmet = rescan(&self.configs)?.into_iter().filter(Need::is_irreplaceable);
            self.missing.retain(|need| !need.is_irreplaceable());
            self.missing.splice(..0, unmet);
            Ok((self, rescan))
        };
        spawn_blocking(scan).await?
    }
}

/// Selects the snapshots that have each host's files from the time of `revision`, and its newest
/// files. An agent keeps its files among the last [`MAX_SEARCHED_SNAPSHOTS`]. `ids` are sorted
/// newest first.
fn select_near(ids: &[SnapshotId], revision: Revision) -> Vec<SnapshotId> {
    let (mut later, earlier): (Vec<_>, Vec<_>) =
        ids.iter().partition(|id| id.revision() > revision);
    later.reverse();

    let mut selected = Vec::new();
    for group in [&earlier, &later, ids] {
        for id in group.iter().take(MAX_SEARCHED_SNAPSHOTS) {
            selected.extend((!selected.contains(id)).then_some(*id));
        }
    }
    selected
}

/// Returns one need for each encryption key of the values that none of `configs` decrypts. Each
/// value follows its etcd key.
pub(crate) fn of_values(values: &[(Vec<u8>, Vec<u8>)], configs: &[EncryptionConfig]) -> Vec<Need> {
    let unreadable = values.iter().filter(|(key, value)| !is_readable(configs, key, value));
    let needs = unreadable.filter_map(|(key, value)| Need::of_value(key, value));
    let by_name: BTreeMap<_, _> = needs.map(|need| (need.to_string(), need)).collect();
    by_name.into_values().take(MAX_ENCRYPTION_KEYS).collect()
}

#[cfg(test)]
mod tests {
    use chrono::{DateTime, TimeDelta};
    use etcdr_repository::FileContent;

    use super::*;

    /// The object `{}`, encrypted with the key `0123456789abcdef`.
    const ENCRYPTED: &[u8] = b"k8s:enc:aescbc:v1:old:xxxxxxxxxxxxxxxx\
        \xc9\xa9\x92\xb1\x07\x94\x0e\x63\xf1\x68\x9e\x1a\x8c\xbd\x95\x8a";
    const SECRET: &[u8] = b"/registry/secrets/default/a";
    const OLD_KEY: &str = "the EncryptionConfiguration with aescbc:v1 key old";

    type Record = (&'static [u8], Option<&'static [u8]>);

    #[test]
    fn only_current_values_have_needs() {
        const OLD: Record = (SECRET, Some(ENCRYPTED));
        let cases: [(&[Record], &str); 6] = [
            (&[(b"/service/leader", Some(b"a"))], ""),
            (&[(NAMESPACE_KEY, Some(b"a"))], "the cluster's CA, the service account key"),
            (&[OLD, (b"/registry/secrets/default/b", Some(ENCRYPTED))], OLD_KEY),
            (&[OLD, (SECRET, None)], ""),
            (&[OLD, (SECRET, Some(b"{}"))], ""),
            (&[(SECRET, Some(b"k8s:enc:aescbc:v1:retired:x")), OLD], OLD_KEY),
        ];
        for (records, expected) in cases {
            let mut collector = NeedCollector::default();
            records.iter().for_each(|(key, value)| collector.add(key, *value));
            assert_eq!(describe(&collector.finish()), expected);
        }
    }

    #[test]
    fn published_certificate_is_decoded_or_else_unknown() {
        let cbor = b"\xd9\xd9\xf7\xa1\x44data\xa1\x46ca.crt\x43a\nb";
        let json = br#"{"data": {"ca.crt": "a\nb"}}"#;
        let cases: [(&[u8], _); 3] =
            [(cbor, Some("a\nb")), (json, Some("a\nb")), (b"\x01k9s", None)];
        for (value, expected) in cases {
            let mut collector = NeedCollector::default();
            collector.add(ROOT_CA_KEY, Some(value));
            assert_eq!(collector.root_ca, expected.map(Vec::from));
        }
    }

    #[test]
    fn each_value_needs_its_key_although_another_key_has_that_name() {
        let config = |secret: &str| {
            let keys = format!("aescbc: {{keys: [{{name: old, secret: {secret}}}]}}");
            let text = format!("resources: [{{resources: [secrets], providers: [{keys}]}}]");
            EncryptionConfig::parse(&text).unwrap()
        };
        let (right, wrong) = ("MDEyMzQ1Njc4OWFiY2RlZg==", "ZmVkY2JhOTg3NjU0MzIxMA==");
        let lost: &[u8] = b"k8s:enc:aescbc:v1:old:xxxxxxxxxxxxxxxxyyyyyyyyyyyyyyyy";
        let cases: [(&[_], &[_], _); 4] = [
            (&[ENCRYPTED], &[wrong, right], ""),
            (&[ENCRYPTED], &[wrong], OLD_KEY),
            (&[lost, ENCRYPTED], &[right], OLD_KEY),
            (&[ENCRYPTED, lost], &[right], OLD_KEY),
        ];
        for (values, secrets, expected) in cases {
            let values: Vec<_> = values.iter().map(|it| (SECRET.to_vec(), it.to_vec())).collect();
            let configs: Vec<_> = secrets.iter().map(|it| config(it)).collect();
            assert_eq!(describe(&of_values(&values, &configs)), expected);
        }
    }

    #[test]
    fn search_covers_both_sides_of_the_revision_and_the_newest_snapshots() {
        let id = |hour| {
            SnapshotId::new(DateTime::UNIX_EPOCH + TimeDelta::hours(hour), Revision(hour), 1)
        };
        let ids: Vec<_> = (1..=9000).rev().map(id).collect();

        let expected = (401..=500).rev().chain(501..=600).chain((8901..=9000).rev());
        assert_eq!(select_near(&ids, Revision(500)), expected.map(id).collect::<Vec<_>>());
        assert_eq!(select_near(&ids, Revision(9000)), ids[..100]);
    }

    #[test]
    fn encryption_key_is_proved_by_decrypting_a_value() {
        let config = |provider: &str| format!("resources: [{{resources: [secrets], {provider}}}]");
        let aescbc = |secret: &str| {
            config(&format!("providers: [aescbc: {{keys: [{{name: old, secret: {secret}}}]}}]"))
        };
        let kms = config("providers: [kms: {apiVersion: v2, name: vault}]");
        let cases: [(&[u8], String, bool, bool); 5] = [
            (ENCRYPTED, aescbc("MDEyMzQ1Njc4OWFiY2RlZg=="), true, true),
            (ENCRYPTED, aescbc("ZmVkY2JhOTg3NjU0MzIxMA=="), false, true),
            (ENCRYPTED, kms.clone(), false, true),
            (b"k8s:enc:kms:v2:vault:x", kms.clone(), true, false),
            (b"k8s:enc:kms:v2:other:x", kms, false, false),
        ];
        for (value, text, is_met, is_irreplaceable) in cases {
            let need = Need::of_value(SECRET, value).unwrap();
            let content = FileContent::Bytes(text.clone().into());
            let file = HostFile { path: "/any".into(), mode: 0, uid: 0, gid: 0, content };
            let actual = (need.is_met_by(&[file]), need.is_irreplaceable());
            assert_eq!(actual, (is_met, is_irreplaceable), "{need}: {text}");
        }
    }
}
