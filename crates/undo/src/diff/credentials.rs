//! Recognizes the values that may be credentials, because people paste diffs into chats.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_schemas::secrets::has_private_key;
use serde_json::Value;

/// The parts of a name that suggest a credential, in lowercase and without separators.
const CREDENTIAL_WORDS: [&str; 15] = [
    "password",
    "passwd",
    "passphrase",
    "secret",
    "token",
    "credential",
    "apikey",
    "accesskey",
    "accountkey",
    "privatekey",
    "signingkey",
    "encryptionkey",
    "licensekey",
    "authorization",
    "connectionstring",
];
/// The short words that do so only at the end of a name, as in `DB_PASS`.
const CREDENTIAL_ENDINGS: [&str; 5] = ["pass", "pwd", "auth", "dsn", "key"];
/// The endings of a name whose value only refers to a credential, as in `secretName`.
const REFERENCE_ENDINGS: [&str; 6] = ["name", "namespace", "ref", "refs", "path", "file"];
/// The base64 form of the start of PEM.
const ENCODED_PEM_START: &str = "LS0tLS1CRUdJTi";

/// Returns `true` if the name of a field, variable or flag suggests that its value is a credential.
pub(super) fn suggests_credential(name: &str) -> bool {
    let name = name.to_lowercase();
    let joined: String = name.chars().filter(char::is_ascii_alphanumeric).collect();
    if is_reference(&joined) {
        return false;
    }
    // A plain `key` names a label or an entry.
    let last_word = name.rsplit(['_', '-', '.']).next().unwrap_or_default();
    CREDENTIAL_WORDS.iter().any(|word| joined.contains(word))
        || CREDENTIAL_ENDINGS.contains(&last_word) && name != "key"
}

/// Returns `true` if the value of a field with this name only refers to something.
fn is_reference(name: &str) -> bool {
    let name = name.to_lowercase();
    REFERENCE_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

/// Returns `true` if all fields of an object are confidential: it is an embedded Secret, or a
/// pair such as a variable whose `name` suggests a credential.
pub(super) fn is_confidential_object(object: &Value) -> bool {
    object["kind"] == "Secret" && object.as_object().is_some_and(|fields| fields.len() > 1)
        || object["name"].as_str().is_some_and(suggests_credential) && !object["value"].is_null()
}

/// Returns `true` for the name of a field that the decoder could only number. Its bytes may be
/// anything.
pub(super) fn is_unknown_field(name: &str) -> bool {
    name.strip_prefix('#').is_some_and(|number| number.parse::<u32>().is_ok())
}

/// Returns `true` if a value has a credential anywhere within it.
pub(super) fn has_credential(value: &Value) -> bool {
    match value {
        Value::String(text) => text_has_credential(text),
        Value::Array(items) => items.iter().any(has_credential),
        Value::Object(fields) => {
            is_confidential_object(value)
                || fields.iter().any(|(name, field)| {
                    let is_named = suggests_credential(name) && !field.is_boolean();
                    is_named || is_unknown_field(name) || has_credential(field)
                })
        }
        _ => false,
    }
}

fn text_has_credential(text: &str) -> bool {
    if has_private_key(text) {
        return true;
    }
    if text.starts_with(ENCODED_PEM_START) {
        let decoded = STANDARD.decode(text).unwrap_or_default();
        return decoded.is_empty() || has_private_key(&String::from_utf8_lossy(&decoded));
    }

    // A setting, a flag, or the kind of an embedded manifest. A single word is only a name.
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"_-.".contains(c);
    let has_several_words = text.contains(['=', ' ', '\t', '\n', '"']) || text.starts_with('-');
    has_several_words && text.split(is_separator).any(suggests_credential)
        || text.split("://").skip(1).any(has_user_info)
}

/// Returns `true` if the rest of a URL starts with a user or a password.
fn has_user_info(rest: &str) -> bool {
    let authority = rest.split(|c: char| c == '/' || c.is_whitespace()).next();
    authority.is_some_and(|authority| authority.contains('@'))
}
