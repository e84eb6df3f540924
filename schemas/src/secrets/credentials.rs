//! The types of credentials, which no format string can display.

use std::borrow::Cow;
use std::collections::{BTreeMap, btree_map};
use std::fmt;
use std::ops::{Deref, DerefMut};

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};

use super::{REDACTED, is_inline_key, remember};

/// A password, a token or a secret URL. It has neither `Display` nor `Serialize`.
///
/// Creating one registers it for redaction, because a server or a library may echo it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Returns the text, for the request that needs it.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        remember(&text);
        Self(text)
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(REDACTED)
    }
}

/// The path of a decryption key, or the key itself. A key is displayed as `IDENTITY-FILE`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct IdentitySource(String);

impl IdentitySource {
    /// Returns the path, or `None` if this is the key itself.
    #[must_use]
    pub fn path(&self) -> Option<&str> {
        if is_inline_key(&self.0) { None } else { Some(&self.0) }
    }

    /// Returns the path or the key, for the code that reads the key.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for IdentitySource {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl JsonSchema for IdentitySource {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        String::schema_name()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        String::json_schema(generator)
    }
}

impl fmt::Display for IdentitySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.path().unwrap_or("IDENTITY-FILE"))
    }
}

impl fmt::Debug for IdentitySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The variables of a storage backend, which include its credentials. `Debug` prints their names.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct StoreVariables(BTreeMap<String, String>);

impl Deref for StoreVariables {
    type Target = BTreeMap<String, String>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for StoreVariables {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl FromIterator<(String, String)> for StoreVariables {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(pairs: I) -> Self {
        Self(pairs.into_iter().collect())
    }
}

impl IntoIterator for StoreVariables {
    type Item = (String, String);
    type IntoIter = btree_map::IntoIter<String, String>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl fmt::Debug for StoreVariables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secrets::hide;

    #[test]
    fn no_format_displays_a_credential() {
        let password = Secret::from("hush-of-a-type-1");
        let key = IdentitySource::from("# comment\nAGE-SECRET-KEY-1HUSH".to_owned());
        let path = IdentitySource::from("/keys/identity.txt".to_owned());
        let variables: StoreVariables = [("A".to_owned(), "hush".to_owned())].into_iter().collect();

        assert_eq!(
            format!("{password:?} {key} {key:?} {path} {variables:?}"),
            "… IDENTITY-FILE IDENTITY-FILE /keys/identity.txt [\"A\"]"
        );
        assert_eq!(hide("echo of hush-of-a-type-1"), "echo of …");
    }
}
