//! Checks whether an API server can read values that Kubernetes has encrypted at rest.
//!
//! A single unreadable value makes every list request for its resource fail. Matching key names is
//! not enough, because most keys are named `key1`, so values are decrypted whenever the
//! configuration contains the key. The formats follow `pkg/storage/value/encrypt` in
//! `k8s.io/apiserver`.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use aws_lc_rs::{aead, cipher};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_restore_engine::kubernetes::{Encoding, Metadata, ObjectKey, ObjectKind, encoding};
use salsa20::XSalsa20;
use salsa20::cipher::{KeyIvInit as _, StreamCipher as _};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::go_yaml;

/// The maximum size of an `EncryptionConfiguration` file.
const MAX_CONFIG_BYTES: u64 = 1 << 20;
/// The prefix of every encrypted value.
pub(crate) const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";

/// A Kubernetes `EncryptionConfiguration`, as passed to `--encryption-provider-config`. The default
/// value represents an API server without encryption at rest.
#[derive(Clone, Default, PartialEq, Deserialize)]
pub struct EncryptionConfig {
    resources: Vec<ResourceEncryptionRule>,
}

/// The providers that apply to a list of resources.
#[derive(Clone, PartialEq, Deserialize)]
struct ResourceEncryptionRule {
    resources: Vec<String>,
    providers: Vec<EncryptionProvider>,
}

/// One entry of a provider list. A valid entry sets exactly one field.
#[derive(Clone, PartialEq, Deserialize)]
struct EncryptionProvider {
    identity: Option<IgnoredAny>,
    aescbc: Option<EncryptionKeyList>,
    aesgcm: Option<EncryptionKeyList>,
    secretbox: Option<EncryptionKeyList>,
    kms: Option<KmsPlugin>,
}

#[derive(Clone, PartialEq, Deserialize)]
struct EncryptionKeyList {
    keys: Vec<NamedEncryptionKey>,
}

#[derive(Clone, PartialEq, Deserialize)]
struct NamedEncryptionKey {
    name: String,
    /// The key in base64.
    secret: String,
}

#[derive(Clone, PartialEq, Deserialize)]
struct KmsPlugin {
    name: String,
    #[serde(rename = "apiVersion")]
    version: Option<String>,
    endpoint: Option<String>,
}

impl EncryptionConfig {
    /// Reads an `EncryptionConfiguration` file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is not a valid `EncryptionConfiguration`.
    pub fn read(path: &Path) -> io::Result<Self> {
        Self::parse(&io::read_to_string(File::open(path)?.take(MAX_CONFIG_BYTES))?)
    }

    pub(crate) fn parse(text: &str) -> io::Result<Self> {
        go_yaml::parse_as(text)
            .ok_or_else(|| io::Error::other("not a valid EncryptionConfiguration"))
    }

    /// Decrypts the value of an etcd key as the API server would. Returns `None` if the API server
    /// could not read the value. A value for a configured KMS plugin is returned still encrypted,
    /// because only the plugin has the key.
    #[must_use]
    pub fn open<'v>(&self, key: &[u8], value: &'v [u8]) -> Option<Cow<'v, [u8]>> {
        let providers = ObjectKey::parse(key).map(|object| self.providers_for(&object));
        let Some(ciphertext) = value.strip_prefix(ENCRYPTED_PREFIX) else {
            let providers = providers.unwrap_or_default();
            let allows_plaintext = providers.is_empty()
                || providers.iter().any(|provider| provider.identity.is_some());
            return allows_plaintext.then_some(Cow::Borrowed(value));
        };

        // Under a custom etcd prefix the resource is unknown, so try every provider.
        let all_providers = || self.resources.iter().flat_map(|rule| &rule.providers).collect();
        providers.unwrap_or_else(all_providers).into_iter().find_map(|provider| {
            match &provider.kms {
                Some(KmsPlugin { name, version, .. }) => {
                    let prefix = format!("kms:{}:{name}:", version.as_deref().unwrap_or("v1"));
                    ciphertext.starts_with(prefix.as_bytes()).then_some(Cow::Borrowed(value))
                }
                None => provider.decrypt(key, ciphertext).map(Cow::Owned),
            }
        })
    }

    /// Decrypts a value with the first of `configs` that can. Otherwise returns it unchanged.
    #[must_use]
    pub fn open_with_any<'v>(configs: &[Self], key: &[u8], value: &'v [u8]) -> Cow<'v, [u8]> {
        configs.iter().find_map(|config| config.open(key, value)).unwrap_or(Cow::Borrowed(value))
    }

    /// Returns the sockets of the KMS plugins, as the API server sees them.
    pub(crate) fn kms_sockets(&self) -> BTreeSet<PathBuf> {
        let providers = self.resources.iter().flat_map(|rule| &rule.providers);
        let endpoints = providers.filter_map(|provider| provider.kms.as_ref()?.endpoint.as_ref());
        endpoints.filter_map(|url| url.strip_prefix("unix://")).map(PathBuf::from).collect()
    }

    /// Returns the Kubernetes metadata of a value, decrypting the value first if possible.
    #[must_use]
    pub fn metadata(&self, key: &[u8], value: &[u8]) -> Metadata {
        Metadata::parse(self.open(key, value).as_deref().unwrap_or(value))
    }

    /// Returns the providers for an object's resource. Rules that name the resource take precedence
    /// over a wildcard for its group, which takes precedence over `*.*`.
    fn providers_for(&self, object: &ObjectKey<'_>) -> Vec<&EncryptionProvider> {
        let resource = object.resource;
        let group = object.group.or_else(|| ObjectKind::group_of(resource)).unwrap_or_default();

        let providers_matching = |pattern: (&str, &str)| -> Vec<_> {
            let is_match = |name: &String| name.split_once('.').unwrap_or((name, "")) == pattern;
            let rules = self.resources.iter().filter(|rule| rule.resources.iter().any(is_match));
            rules.flat_map(|rule| &rule.providers).collect()
        };
        let patterns = [(resource, group), ("*", group), ("*", "*")];
        patterns
            .into_iter()
            .map(providers_matching)
            .find(|providers| !providers.is_empty())
            .unwrap_or_default()
    }
}

impl EncryptionProvider {
    /// Decrypts a value with this provider's keys. `ciphertext` is the value without its `k8s:enc:`
    /// prefix.
    fn decrypt(&self, etcd_key: &[u8], ciphertext: &[u8]) -> Option<Vec<u8>> {
        type Decrypt<'a> = &'a dyn Fn(&[u8], &[u8]) -> Option<Vec<u8>>;
        let try_keys = |provider: &str, keys: Option<&EncryptionKeyList>, decrypt: Decrypt<'_>| {
            keys?.keys.iter().find_map(|NamedEncryptionKey { name, secret }| {
                let ciphertext =
                    ciphertext.strip_prefix(format!("{provider}:v1:{name}:").as_bytes())?;
                let plaintext = decrypt(&STANDARD.decode(secret.trim()).ok()?, ciphertext)?;
                // A wrong key produces random bytes, which have no recognizable encoding.
                (!matches!(encoding(&plaintext), Encoding::Unknown { .. })).then_some(plaintext)
            })
        };

        try_keys("aescbc", self.aescbc.as_ref(), &decrypt_aescbc)
            .or_else(|| {
                try_keys("aesgcm", self.aesgcm.as_ref(), &|key, data| {
                    decrypt_aesgcm(key, data, etcd_key)
                })
            })
            .or_else(|| try_keys("secretbox", self.secretbox.as_ref(), &decrypt_secretbox))
    }
}

/// Decrypts an `aescbc` value: an IV, followed by blocks with PKCS #7 padding.
fn decrypt_aescbc(secret: &[u8], ciphertext: &[u8]) -> Option<Vec<u8>> {
    let algorithm = match secret.len() {
        16 => &cipher::AES_128,
        24 => &cipher::AES_192,
        _ => &cipher::AES_256,
    };
    let key = cipher::UnboundCipherKey::new(algorithm, secret).ok()?;
    let key = cipher::PaddedBlockDecryptingKey::cbc_pkcs7(key).ok()?;

    let (iv, blocks) =
        ciphertext.split_first_chunk::<16>().filter(|(_, blocks)| !blocks.is_empty())?;
    let iv = cipher::DecryptionContext::Iv128(iv.into());
    Some(key.decrypt(&mut blocks.to_vec(), iv).ok()?.to_vec())
}

/// Decrypts an `aesgcm` value: a nonce, the ciphertext, and a tag that also authenticates the etcd
/// key.
fn decrypt_aesgcm(secret: &[u8], ciphertext: &[u8], etcd_key: &[u8]) -> Option<Vec<u8>> {
    let algorithm = match secret.len() {
        16 => &aead::AES_128_GCM,
        24 => &aead::AES_192_GCM,
        _ => &aead::AES_256_GCM,
    };
    let key = aead::LessSafeKey::new(aead::UnboundKey::new(algorithm, secret).ok()?);

    let (nonce, rest) = ciphertext.split_first_chunk()?;
    let nonce = aead::Nonce::assume_unique_for_key(*nonce);
    Some(key.open_in_place(nonce, aead::Aad::from(etcd_key), &mut rest.to_vec()).ok()?.to_vec())
}

/// Decrypts a `secretbox` value: a nonce, a tag and the ciphertext. The tag is not verified,
/// because the caller only checks that the key is correct.
fn decrypt_secretbox(secret: &[u8], ciphertext: &[u8]) -> Option<Vec<u8>> {
    let mut cipher = XSalsa20::new_from_slices(secret, ciphertext.get(..24)?).ok()?;
    // Skip the first 32 bytes of the keystream, which form the key for the tag.
    cipher.apply_keystream(&mut [0; 32]);
    let mut plaintext = ciphertext.get(40..)?.to_vec();
    cipher.apply_keystream(&mut plaintext);
    Some(plaintext)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_readable_only_with_a_provider_for_its_resource() {
        let config = EncryptionConfig::parse(
            "resources:
- resources: [secrets]
  providers:
  - kms: {name: vault, apiVersion: v2}
  - aescbc: {keys: [{name: a, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}
- resources: ['*.apps']
  providers: [{kms: {name: old}}, {identity: {}}]
---
",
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
