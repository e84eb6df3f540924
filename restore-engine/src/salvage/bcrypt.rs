//! Computes the bcrypt hashes of the plain-text passwords that etcd 3.4 writes to its WAL.

use base64::Engine as _;
use base64::alphabet::BCRYPT;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use blowfish::Blowfish;

/// The default of etcd's `--bcrypt-cost`.
pub(super) const DEFAULT_COST: u32 = 10;
/// The maximum password length that bcrypt supports.
pub(super) const MAX_PASSWORD_BYTES: usize = 72;

const BASE64: GeneralPurpose = GeneralPurpose::new(&BCRYPT, NO_PAD);

/// Returns the bcrypt hash of `password` in the `$2a$` format.
pub(super) fn hash(password: &[u8], salt: &[u8; 16], cost: u32) -> String {
    let key = [password, &[0]].concat();
    let mut cipher = Blowfish::bc_init_state();
    cipher.salted_expand_key(salt, &key);
    for _ in 0..1u64 << cost {
        cipher.bc_expand_key(&key);
        cipher.bc_expand_key(salt);
    }

    let mut digest = Vec::new();
    for block in [[b"Orph", b"eanB"], [b"ehol", b"derS"], [b"cryD", b"oubt"]] {
        let block = block.map(|word| u32::from_be_bytes(*word));
        let encrypted = (0..64).fold(block, |block, _| cipher.bc_encrypt(block));
        digest.extend(encrypted.into_iter().flat_map(u32::to_be_bytes));
    }
    // The format omits the last byte.
    digest.pop();
    format!("$2a${cost:02}${}{}", BASE64.encode(salt), BASE64.encode(digest))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses the test vectors from Openwall's crypt_blowfish.
    #[test]
    fn known_passwords_have_their_published_hashes() {
        let salt = BASE64.decode("CCCCCCCCCCCCCCCCCCCCC.").unwrap().try_into().unwrap();
        for (password, expected) in [
            ("U*U", "$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW"),
            ("", "$2a$05$CCCCCCCCCCCCCCCCCCCCC.7uG0VCzI2bS7j6ymqJi9CdcdxiRTWNy"),
        ] {
            assert_eq!(hash(password.as_bytes(), &salt, 5), expected);
        }
    }
}
