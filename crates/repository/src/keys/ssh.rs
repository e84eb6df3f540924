//! Parses SSH keys for use as age recipients and identities.
//!
//! SSH support is an optional feature, because it depends on an RSA library with an unfixed
//! security advisory (RUSTSEC-2023-0071).

use super::{AnyIdentity, AnyRecipient};
use crate::error::{Error, Result};

/// Parses an SSH public key as an age recipient. Returns `None` if `text` is not such a key.
///
/// # Errors
/// Returns [`Error::BadRecipient`] for any SSH key in a build without the `ssh` feature.
#[cfg(feature = "ssh")]
#[expect(deprecated, reason = "not safe from quantum computers, and what people have")]
pub(super) fn parse_recipient(text: &str) -> Result<Option<AnyRecipient>> {
    let parsed = text.parse::<age::ssh::Recipient>().ok();
    Ok(parsed.map(|recipient| Box::new(recipient) as AnyRecipient))
}

#[cfg(not(feature = "ssh"))]
pub(super) fn parse_recipient(text: &str) -> Result<Option<AnyRecipient>> {
    if !text.starts_with("ssh-") {
        return Ok(None);
    }
    Err(Error::BadRecipient {
        text: text.chars().take(120).collect(),
        reason: format!("{NO_SSH_SUPPORT_REASON}; use an age recipient (age1…)"),
    })
}

/// Parses an unencrypted OpenSSH private key as an age identity. `origin` identifies it in errors.
///
/// # Errors
/// Returns [`Error::BadKey`] if the key is unusable, and always in a build without the `ssh`
/// feature.
#[cfg(feature = "ssh")]
pub(super) fn parse_identity(text: &str, origin: &str) -> Result<AnyIdentity> {
    let bad_key =
        |reason: &str| Error::BadKey { origin: origin.to_owned(), reason: reason.to_owned() };
    let identity = age::ssh::Identity::from_buffer(text.as_bytes(), None)
        .map_err(|_| bad_key("not an OpenSSH private key that age can read"))?;
    match identity {
        age::ssh::Identity::Unencrypted(_) => Ok(Box::new(identity)),
        age::ssh::Identity::Encrypted(_) => Err(bad_key(
            "the SSH key is protected by a passphrase; use a copy of the key without a \
                 passphrase, or use an age identity",
        )),
        age::ssh::Identity::Unsupported(_) => {
            Err(bad_key("age does not support this type of SSH key"))
        }
    }
}

#[cfg(not(feature = "ssh"))]
pub(super) fn parse_identity(_text: &str, origin: &str) -> Result<AnyIdentity> {
    let reason = format!("{NO_SSH_SUPPORT_REASON}; use an age identity (AGE-SECRET-KEY-…)");
    Err(Error::BadKey { origin: origin.to_owned(), reason })
}

#[cfg(not(feature = "ssh"))]
const NO_SSH_SUPPORT_REASON: &str = "this etcdr binary was built without support for SSH keys";

#[cfg(all(test, not(feature = "ssh")))]
mod tests {
    use crate::keys::{Identities, Recipients};

    #[test]
    fn ssh_keys_are_rejected_without_the_ssh_feature() {
        let error = Recipients::parse(&["ssh-ed25519 AAAA"]).unwrap_err().to_string();
        assert!(error.contains("built without support for SSH keys"), "{error}");
        let key = "-----BEGIN OPENSSH PRIVATE KEY-----\nhunter2";
        let error = Identities::parse(key, "id").unwrap_err().to_string();
        assert!(error.contains("built without support for SSH keys"), "{error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}
