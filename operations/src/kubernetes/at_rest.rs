//! Kubernetes' encryption at rest: whether an API server with a configuration can read a value.
//!
//! One value that it cannot read fails every list of its kind. A name proves little, since most
//! keys are called `key1`: so values are decrypted where the file has the key. The layouts are
//! those of k8s.io/apiserver, pkg/storage/value/encrypt.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use aws_lc_rs::{aead, cipher};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_restore_engine::kubernetes::{Encoding, Metadata, ObjectKey, ObjectKind, encoding};
use salsa20::XSalsa20;
use salsa20::cipher::{KeyIvInit as _, StreamCipher as _};
use serde::Deserialize;
use serde::de::IgnoredAny;

/// Largest file, in bytes.
const MAX_FILE: u64 = 1 << 20;
/// What an encrypted value begins with.
const ENCRYPTED: &[u8] = b"k8s:enc:";

/// The file of `--encryption-provider-config`. The default is that of an API server without one.
#[derive(Clone, Default, Deserialize)]
pub struct EncryptionConfig {
    resources: Vec<Rule>,
}

#[derive(Clone, Deserialize)]
struct Rule {
    resources: Vec<String>,
    providers: Vec<Provider>,
}

#[derive(Clone, Deserialize)]
struct Provider {
    identity: Option<IgnoredAny>,
    aescbc: Option<Keys>,
    aesgcm: Option<Keys>,
    secretbox: Option<Keys>,
    kms: Option<Plugin>,
}

#[derive(Clone, Deserialize)]
struct Keys {
    keys: Vec<Key>,
}

#[derive(Clone, Deserialize)]
struct Key {
    name: String,
    secret: String,
}

#[derive(Clone, Deserialize)]
struct Plugin {
    name: String,
    #[serde(rename = "apiVersion")]
    version: Option<String>,
}

impl EncryptionConfig {
    /// Reads the file.
    ///
    /// # Errors
    /// When it cannot be read, or is no such configuration.
    pub fn read(path: &Path) -> io::Result<Self> {
        Self::parse(&io::read_to_string(File::open(path)?.take(MAX_FILE))?)
    }

    pub(crate) fn parse(text: &str) -> io::Result<Self> {
        // The parser's own message would quote lines with keys.
        serde_saphyr::from_str(text)
            .map_err(|_| io::Error::other("not a valid EncryptionConfiguration"))
    }

    /// Returns whether any provider has a key or a KMS plugin with this name.
    pub(crate) fn has_key_named(&self, name: &str) -> bool {
        self.resources.iter().flat_map(|rule| &rule.providers).any(|provider| {
            let lists = [&provider.aescbc, &provider.aesgcm, &provider.secretbox];
            let mut keys = lists.into_iter().flatten().flat_map(|list| &list.keys);
            keys.any(|key| key.name == name) || provider.kms.iter().any(|kms| kms.name == name)
        })
    }

    /// The value as the API server reads it; `None` where it cannot. A value of a KMS plugin that
    /// the file names stays encrypted: only the plugin has its key.
    #[must_use]
    pub fn open<'v>(&self, key: &[u8], value: &'v [u8]) -> Option<Cow<'v, [u8]>> {
        let providers = ObjectKey::parse(key).map(|object| self.providers(&object));
        // Below a prefix of the user's own, the kind is not known.
        let all = || self.resources.iter().flat_map(|rule| &rule.providers).collect();
        let Some(sealed) = value.strip_prefix(ENCRYPTED) else {
            let providers = providers.unwrap_or_default();
            let reads = providers.is_empty() || providers.iter().any(|one| one.identity.is_some());
            return reads.then_some(Cow::Borrowed(value));
        };
        providers.unwrap_or_else(all).into_iter().find_map(|provider| match &provider.kms {
            Some(Plugin { name, version }) => {
                let prefix = format!("kms:{}:{name}:", version.as_deref().unwrap_or("v1"));
                sealed.starts_with(prefix.as_bytes()).then_some(Cow::Borrowed(value))
            }
            None => provider.decrypt(key, sealed).map(Cow::Owned),
        })
    }

    /// The metadata of a value, as far as it can be read.
    #[must_use]
    pub fn metadata(&self, key: &[u8], value: &[u8]) -> Metadata {
        Metadata::of(self.open(key, value).as_deref().unwrap_or(value))
    }

    /// Those of the kind's own name; without any, of its group; without any, of all kinds.
    fn providers(&self, object: &ObjectKey<'_>) -> Vec<&Provider> {
        let resource = object.resource;
        let group = object.group.or_else(|| ObjectKind::group_of(resource)).unwrap_or_default();
        let named = |wanted: (&str, &str)| -> Vec<_> {
            let is_it = |name: &String| name.split_once('.').unwrap_or((name, "")) == wanted;
            let rules = self.resources.iter().filter(|rule| rule.resources.iter().any(is_it));
            rules.flat_map(|rule| &rule.providers).collect()
        };
        let mut all = [(resource, group), ("*", group), ("*", "*")].into_iter().map(named);
        all.find(|providers| !providers.is_empty()).unwrap_or_default()
    }
}

impl Provider {
    fn decrypt(&self, etcd_key: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        type Decrypt<'a> = &'a dyn Fn(&[u8], &[u8]) -> Option<Vec<u8>>;
        let with = |provider: &str, keys: Option<&Keys>, decrypt: Decrypt<'_>| {
            keys?.keys.iter().find_map(|Key { name, secret }| {
                let sealed = sealed.strip_prefix(format!("{provider}:v1:{name}:").as_bytes())?;
                let plain = decrypt(&STANDARD.decode(secret.trim()).ok()?, sealed)?;
                // Another key gives noise.
                (!matches!(encoding(&plain), Encoding::Unknown { .. })).then_some(plain)
            })
        };
        with("aescbc", self.aescbc.as_ref(), &aescbc)
            .or_else(|| {
                with("aesgcm", self.aesgcm.as_ref(), &|key, data| aesgcm(key, data, etcd_key))
            })
            .or_else(|| with("secretbox", self.secretbox.as_ref(), &secretbox))
    }
}

/// An IV, and blocks with PKCS #7 padding.
fn aescbc(secret: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
    let algorithm = match secret.len() {
        16 => &cipher::AES_128,
        24 => &cipher::AES_192,
        _ => &cipher::AES_256,
    };
    let key = cipher::UnboundCipherKey::new(algorithm, secret).ok()?;
    let key = cipher::PaddedBlockDecryptingKey::cbc_pkcs7(key).ok()?;
    let (iv, blocks) = sealed.split_first_chunk::<16>().filter(|(_, blocks)| !blocks.is_empty())?;
    let iv = cipher::DecryptionContext::Iv128(iv.into());
    Some(key.decrypt(&mut blocks.to_vec(), iv).ok()?.to_vec())
}

/// A nonce, the bytes and a tag, which covers the key in etcd, too.
fn aesgcm(secret: &[u8], sealed: &[u8], etcd_key: &[u8]) -> Option<Vec<u8>> {
    let algorithm = match secret.len() {
        16 => &aead::AES_128_GCM,
        24 => &aead::AES_192_GCM,
        _ => &aead::AES_256_GCM,
    };
    let key = aead::LessSafeKey::new(aead::UnboundKey::new(algorithm, secret).ok()?);
    let (nonce, rest) = sealed.split_first_chunk()?;
    let nonce = aead::Nonce::assume_unique_for_key(*nonce);
    Some(key.open_in_place(nonce, aead::Aad::from(etcd_key), &mut rest.to_vec()).ok()?.to_vec())
}

/// A nonce, a tag and the bytes. The tag is not checked: the question is whether the key is right.
fn secretbox(secret: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
    let mut cipher = XSalsa20::new_from_slices(secret, sealed.get(..24)?).ok()?;
    // The first bytes of the archive are the key of the tag.
    cipher.apply_keystream(&mut [0; 32]);
    let mut plain = sealed.get(40..)?.to_vec();
    cipher.apply_keystream(&mut plain);
    Some(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_readable_only_by_the_providers_of_its_kind() {
        let config: EncryptionConfig = serde_saphyr::from_str(
            "resources:
- resources: [secrets]
  providers:
  - kms: {name: vault, apiVersion: v2}
  - aescbc: {keys: [{name: a, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}
- resources: ['*.apps']
  providers: [{kms: {name: old}}, {identity: {}}]",
        )
        .unwrap();
        let cases = [
            ("secrets", "k8s:enc:kms:v2:vault:x", true),
            ("secrets", "k8s:enc:kms:v1:vault:x", false),
            ("secrets", "k8s:enc:kms:v1:old:x", false),
            ("secrets", "k8s:enc:aescbc:v1:a:", false),
            ("secrets", "k8s:enc:aescbc:v1:a:0123456789abcdef", false),
            ("secrets", "k8s:enc:aescbc:v1:a:0123456789abcdef012", false),
            ("secrets", "{}", false),
            ("deployments", "k8s:enc:kms:v1:old:x", true),
            ("deployments", "{}", true),
            ("configmaps", "k8s:enc:kms:v2:vault:x", false),
            ("configmaps", "{}", true),
        ];
        for (kind, value, readable) in cases {
            let opened = config.open(format!("/registry/{kind}/a/b").as_bytes(), value.as_bytes());
            assert_eq!(opened.is_some(), readable, "{kind} {value}");
        }
    }
}
