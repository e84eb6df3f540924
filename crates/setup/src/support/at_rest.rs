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

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_restore_engine::kubernetes::{
    ENCRYPTED_PREFIX, Encoding, KMS_PROVIDERS, LOCAL_PROVIDERS, Object, ObjectKey, ObjectKind,
    encoding,
};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::go_yaml;

mod ciphers;

use ciphers::{AESCBC, AESGCM, Cipher, SECRETBOX};

/// The maximum size of an `EncryptionConfiguration` file.
const MAX_CONFIG_BYTES: u64 = 1 << 20;

/// A Kubernetes `EncryptionConfiguration`, as passed to `--encryption-provider-config`. The default
/// value represents an API server without encryption at rest.
#[derive(Clone, Default, PartialEq, Deserialize)]
pub struct EncryptionConfig {
    resources: Vec<ResourceEncryptionRule>,
}

/// The answer to whether an API server has the key of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyCheck {
    /// The value is decrypted, needs no key, or names a configured KMS plugin.
    Passed,
    /// The value has an unknown provider, or its key cannot be told from a wrong one.
    Unchecked,
    /// The configuration does not decrypt the value.
    Failed,
}

/// The providers that apply to a list of resources.
#[derive(Clone, PartialEq, Deserialize)]
struct ResourceEncryptionRule {
    resources: Vec<String>,
    providers: Vec<EncryptionProvider>,
}

/// One entry of a provider list. A valid entry sets exactly one field, or none if its provider is
/// newer than etcdr.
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

    /// Parses the text of an `EncryptionConfiguration`.
    pub fn parse(text: &str) -> io::Result<Self> {
        go_yaml::parse_as(text)
            .ok_or_else(|| io::Error::other("not a valid EncryptionConfiguration"))
    }

    /// Decrypts the value of an etcd key as the API server would. Returns `None` if the API server
    /// could not read the value. A value for a configured KMS plugin or for an unknown provider is
    /// returned still encrypted.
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
        let providers = providers.unwrap_or_else(all_providers);
        if providers.iter().any(|provider| provider.may_read_opaque_value(value, ciphertext)) {
            return Some(Cow::Borrowed(value));
        }
        let plaintexts = providers.iter().flat_map(|provider| provider.decrypt(key, ciphertext));
        most_certain(value, plaintexts.map(Cow::Owned))
    }

    /// Decrypts a value with one of `configs`. Otherwise returns it unchanged.
    fn open_with_any<'v>(configs: &[Self], key: &[u8], value: &'v [u8]) -> Cow<'v, [u8]> {
        let plaintexts = configs.iter().filter_map(|config| config.open(key, value));
        most_certain(value, plaintexts).unwrap_or(Cow::Borrowed(value))
    }

    /// Returns `plaintext` as it must be stored in place of `stored`: encrypted with the same key,
    /// if that was encrypted. Returns `None` unless this configuration is known to have that key.
    #[must_use]
    pub fn seal_like(&self, key: &[u8], stored: &[u8], plaintext: Vec<u8>) -> Option<Vec<u8>> {
        let Some(ciphertext) = stored.strip_prefix(ENCRYPTED_PREFIX) else {
            return Some(plaintext);
        };

        let providers = self.resources.iter().flat_map(|rule| &rule.providers);
        for (provider, keys, cipher) in providers.filter_map(EncryptionProvider::local_keys) {
            for NamedEncryptionKey { name, secret } in &keys.keys {
                let prefix = format!("{provider}:v1:{name}:");
                if let Some(ciphertext) = ciphertext.strip_prefix(prefix.as_bytes())
                    && let Ok(secret) = STANDARD.decode(secret.trim())
                    && let Some(opened) = (cipher.decrypt)(&secret, ciphertext, key)
                    && !is_key_in_doubt(stored, &opened)
                {
                    let sealed = (cipher.encrypt)(&secret, &plaintext, key)?;
                    return Some([ENCRYPTED_PREFIX, prefix.as_bytes(), &sealed].concat());
                }
            }
        }
        None
    }

    /// Checks whether an API server with this configuration has the key of a value.
    pub fn check_key(&self, key: &[u8], value: &[u8]) -> KeyCheck {
        match self.open(key, value) {
            None => KeyCheck::Failed,
            Some(plaintext) if is_key_in_doubt(value, &plaintext) => KeyCheck::Unchecked,
            Some(_) if has_unknown_provider(value) => KeyCheck::Unchecked,
            Some(_) => KeyCheck::Passed,
        }
    }

    /// Returns the sockets of the KMS plugins, as the API server sees them.
    pub fn kms_sockets(&self) -> BTreeSet<PathBuf> {
        let providers = self.resources.iter().flat_map(|rule| &rule.providers);
        let endpoints = providers.filter_map(|provider| provider.kms.as_ref()?.endpoint.as_ref());
        endpoints.filter_map(|url| url.strip_prefix("unix://")).map(PathBuf::from).collect()
    }

    /// Wraps a stored value, which is decrypted when it is read, if that is possible.
    #[must_use]
    pub fn object<'a>(&'a self, key: &'a [u8], value: &'a [u8]) -> Object<'a> {
        Object::new(key, value, move || self.open(key, value).unwrap_or(Cow::Borrowed(value)))
    }

    /// Like [`Self::object`], but tries each of `configs`.
    #[must_use]
    pub fn object_with_any<'a>(configs: &'a [Self], key: &'a [u8], value: &'a [u8]) -> Object<'a> {
        Object::new(key, value, move || Self::open_with_any(configs, key, value))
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
    /// Returns `true` if this provider may be able to read a value that etcdr cannot decrypt.
    /// `ciphertext` is the value without its `k8s:enc:` prefix.
    fn may_read_opaque_value(&self, value: &[u8], ciphertext: &[u8]) -> bool {
        if let Some(KmsPlugin { name, version, .. }) = &self.kms {
            let prefix = format!("kms:{}:{name}:", version.as_deref().unwrap_or("v1"));
            return ciphertext.starts_with(prefix.as_bytes());
        }

        let may_be_own = match self.local_keys() {
            Some((provider, ..)) => ciphertext.starts_with(provider.as_bytes()),
            None => self.identity.is_none(),
        };
        may_be_own && has_unknown_provider(value)
    }

    /// Returns what each of this provider's keys decrypts a value to, unless it is a wrong key.
    fn decrypt(&self, etcd_key: &[u8], ciphertext: &[u8]) -> Vec<Vec<u8>> {
        let Some((provider, keys, cipher)) = self.local_keys() else { return Vec::new() };
        let plaintexts = keys.keys.iter().filter_map(|NamedEncryptionKey { name, secret }| {
            let ciphertext =
                ciphertext.strip_prefix(format!("{provider}:v1:{name}:").as_bytes())?;
            (cipher.decrypt)(&STANDARD.decode(secret.trim()).ok()?, ciphertext, etcd_key)
        });
        plaintexts.collect()
    }

    fn local_keys(&self) -> Option<(&'static str, &EncryptionKeyList, Cipher)> {
        match self {
            Self { aescbc: Some(keys), .. } => Some(("aescbc", keys, AESCBC)),
            Self { aesgcm: Some(keys), .. } => Some(("aesgcm", keys, AESGCM)),
            Self { secretbox: Some(keys), .. } => Some(("secretbox", keys, SECRETBOX)),
            _ => None,
        }
    }
}

/// Returns `true` if `plaintext` may be the result of a wrong key as well as an unknown encoding.
///
/// `aescbc` has no authentication, and a wrong key yields valid padding for one value in 256. Only
/// a known encoding then proves the key.
pub fn is_key_in_doubt(stored: &[u8], plaintext: &[u8]) -> bool {
    stored.starts_with(b"k8s:enc:aescbc:v1:")
        && matches!(encoding(plaintext), Encoding::Unreadable(_))
}

/// Returns the first plaintext whose key is not in doubt, or else the first one.
fn most_certain<'v>(
    stored: &[u8],
    plaintexts: impl Iterator<Item = Cow<'v, [u8]>>,
) -> Option<Cow<'v, [u8]>> {
    let mut doubtful = None;
    for plaintext in plaintexts {
        if !is_key_in_doubt(stored, &plaintext) {
            return Some(plaintext);
        }
        doubtful.get_or_insert(plaintext);
    }
    doubtful
}

fn has_unknown_provider(value: &[u8]) -> bool {
    let Some(ciphertext) = value.strip_prefix(ENCRYPTED_PREFIX) else { return false };
    let mut known = LOCAL_PROVIDERS.iter().chain(&KMS_PROVIDERS);
    !known.any(|provider| ciphertext.starts_with(provider.as_bytes()))
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::{aead, cipher};
    use poly1305::Poly1305;
    use poly1305::universal_hash::KeyInit as _;
    use salsa20::XSalsa20;
    use salsa20::cipher::{KeyIvInit as _, StreamCipher as _};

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

    const KEY: &[u8] = b"/registry/secrets/a/b";
    const RIGHT: &[u8; 32] = b"0123456789abcdef0123456789abcdef";
    const WRONG: &[u8; 32] = b"fedcba9876543210fedcba9876543210";
    const INVENTED: &[u8] = b"\x01k9s an invented encoding";

    fn config(providers: &str) -> EncryptionConfig {
        let text = format!("resources: [{{resources: [secrets], providers: [{providers}]}}]");
        EncryptionConfig::parse(&text).unwrap()
    }

    fn provider(name: &str, secret: &[u8]) -> String {
        format!("{{{name}: {{keys: [{{name: a, secret: {}}}]}}}}", STANDARD.encode(secret))
    }

    fn encrypt(provider: &str, seed: u16, plaintext: &[u8]) -> Vec<u8> {
        let nonce = |bytes: usize| seed.to_le_bytes().repeat(bytes / 2);
        let mut data = plaintext.to_vec();
        let header = match provider {
            "aescbc" => {
                let key = cipher::UnboundCipherKey::new(&cipher::AES_256, RIGHT).unwrap();
                let key = cipher::PaddedBlockEncryptingKey::cbc_pkcs7(key).unwrap();
                let iv = cipher::EncryptionContext::Iv128((*nonce(16)).try_into().unwrap());
                key.less_safe_encrypt(&mut data, iv).unwrap();
                nonce(16)
            }
            "aesgcm" => {
                let key = aead::UnboundKey::new(&aead::AES_256_GCM, RIGHT).unwrap();
                let unique = aead::Nonce::try_assume_unique_for_key(&nonce(12)).unwrap();
                let key = aead::LessSafeKey::new(key);
                key.seal_in_place_append_tag(unique, aead::Aad::from(KEY), &mut data).unwrap();
                nonce(12)
            }
            _ => {
                let mut cipher = XSalsa20::new_from_slices(RIGHT, &nonce(24)).unwrap();
                let mut tag_key = [0; 32];
                cipher.apply_keystream(&mut tag_key);
                cipher.apply_keystream(&mut data);
                let tag = Poly1305::new(&tag_key.into()).compute_unpadded(&data);
                [nonce(24), tag.to_vec()].concat()
            }
        };
        [format!("k8s:enc:{provider}:v1:a:").into_bytes(), header, data].concat()
    }

    #[test]
    fn new_content_is_sealed_only_with_the_key_of_the_old() {
        for name in ["aescbc", "aesgcm", "secretbox"] {
            let stored = encrypt(name, 1, b"{}");
            let [wrong, right] = [WRONG, RIGHT].map(|secret| provider(name, secret));
            let both = config(&format!("{wrong}, {right}"));
            let seal = || both.seal_like(KEY, &stored, br#"{"a":1}"#.to_vec()).unwrap();

            assert_eq!(config(&right).open(KEY, &seal()).as_deref(), Some(&br#"{"a":1}"#[..]));
            assert!(seal().starts_with(ENCRYPTED_PREFIX) && seal() != seal(), "{name}");
            assert_eq!(config(&wrong).seal_like(KEY, &stored, b"{}".to_vec()), None, "{name}");
        }
    }

    #[test]
    fn group_wildcard_covers_the_newest_kinds() {
        let config: EncryptionConfig = serde_json::from_value(serde_json::json!({"resources": [
            {"resources": ["*.certificates.k8s.io"], "providers": [{"identity": {}}]}
        ]}))
        .unwrap();
        let object = ObjectKey::parse(b"/registry/clustertrustbundles/a").unwrap();
        assert_eq!(config.providers_for(&object).len(), 1);
    }

    #[test]
    fn unknown_encoding_is_no_sign_of_a_wrong_key() {
        for (name, expected) in [
            ("aescbc", KeyCheck::Unchecked),
            ("aesgcm", KeyCheck::Passed),
            ("secretbox", KeyCheck::Passed),
        ] {
            let value = encrypt(name, 1, INVENTED);
            let right = config(&provider(name, RIGHT));
            assert_eq!(right.open(KEY, &value).as_deref(), Some(INVENTED), "{name}");
            assert_eq!(right.check_key(KEY, &value), expected, "{name}");
            assert_eq!(config(&provider(name, WRONG)).check_key(KEY, &value), KeyCheck::Failed);
        }
    }

    #[test]
    fn wrong_key_never_passes_and_never_hides_the_right_one() {
        let [wrong, right] = [WRONG, RIGHT].map(|secret| provider("aescbc", secret));
        let both = config(&format!("{wrong}, {right}"));
        let each = [config(&wrong), config(&right)];

        let mut valid_paddings = 0;
        for seed in 0..2000 {
            let value = encrypt("aescbc", seed, b"{}");
            let check = each[0].check_key(KEY, &value);
            assert_ne!(check, KeyCheck::Passed, "{seed}");
            valid_paddings += usize::from(check == KeyCheck::Unchecked);
            assert_eq!(&*both.open(KEY, &value).unwrap(), b"{}", "{seed}");
            assert_eq!(&*EncryptionConfig::open_with_any(&each, KEY, &value), b"{}", "{seed}");
        }
        assert!(valid_paddings > 0);
    }

    #[test]
    fn unknown_provider_is_unchecked_if_the_configuration_may_have_it() {
        let aesgcm = provider("aesgcm", RIGHT);
        let cases = [
            ("{invented: {}}", "k8s:enc:invented:v1:a:x", KeyCheck::Unchecked),
            (&aesgcm, "k8s:enc:aesgcm:v2:a:x", KeyCheck::Unchecked),
            (&aesgcm, "k8s:enc:invented:v1:a:x", KeyCheck::Failed),
            ("{identity: {}}", "k8s:enc:invented:v1:a:x", KeyCheck::Failed),
            ("{invented: {}}", "k8s:enc:aesgcm:v1:a:x", KeyCheck::Failed),
        ];
        for (providers, value, expected) in cases {
            assert_eq!(config(providers).check_key(KEY, value.as_bytes()), expected, "{value}");
        }
    }
}
