//! The ciphers with which an API server encrypts values without a KMS plugin.

use aws_lc_rs::{aead, cipher, constant_time, rand};
use poly1305::Poly1305;
use poly1305::universal_hash::KeyInit as _;
use salsa20::XSalsa20;
use salsa20::cipher::{KeyIvInit as _, StreamCipher as _};

/// Turns a value without its prefix into its plaintext, or back. Only `aesgcm` uses the etcd key.
type Convert = fn(secret: &[u8], input: &[u8], etcd_key: &[u8]) -> Option<Vec<u8>>;

#[derive(Clone, Copy)]
pub(super) struct Cipher {
    pub(super) decrypt: Convert,
    pub(super) encrypt: Convert,
}

/// An IV, followed by blocks with PKCS #7 padding.
pub(super) const AESCBC: Cipher = Cipher { decrypt: decrypt_aescbc, encrypt: encrypt_aescbc };
/// A nonce, the ciphertext, and a tag that also authenticates the etcd key.
pub(super) const AESGCM: Cipher = Cipher { decrypt: decrypt_aesgcm, encrypt: encrypt_aesgcm };
/// A nonce, a tag and the ciphertext.
pub(super) const SECRETBOX: Cipher =
    Cipher { decrypt: decrypt_secretbox, encrypt: encrypt_secretbox };

fn random_nonce<const BYTES: usize>() -> Option<[u8; BYTES]> {
    let mut nonce = [0; BYTES];
    rand::fill(&mut nonce).ok()?;
    Some(nonce)
}

fn aescbc_key(secret: &[u8]) -> Option<cipher::UnboundCipherKey> {
    let algorithm = match secret.len() {
        16 => &cipher::AES_128,
        24 => &cipher::AES_192,
        _ => &cipher::AES_256,
    };
    cipher::UnboundCipherKey::new(algorithm, secret).ok()
}

fn decrypt_aescbc(secret: &[u8], ciphertext: &[u8], _etcd_key: &[u8]) -> Option<Vec<u8>> {
    let key = cipher::PaddedBlockDecryptingKey::cbc_pkcs7(aescbc_key(secret)?).ok()?;
    let (iv, blocks) =
        ciphertext.split_first_chunk::<16>().filter(|(_, blocks)| !blocks.is_empty())?;
    let iv = cipher::DecryptionContext::Iv128(iv.into());
    Some(key.decrypt(&mut blocks.to_vec(), iv).ok()?.to_vec())
}

fn encrypt_aescbc(secret: &[u8], plaintext: &[u8], _etcd_key: &[u8]) -> Option<Vec<u8>> {
    let key = cipher::PaddedBlockEncryptingKey::cbc_pkcs7(aescbc_key(secret)?).ok()?;
    let iv = random_nonce::<16>()?;
    let mut blocks = plaintext.to_vec();
    key.less_safe_encrypt(&mut blocks, cipher::EncryptionContext::Iv128(iv.into())).ok()?;
    Some([&iv[..], &blocks].concat())
}

fn aesgcm_key(secret: &[u8]) -> Option<aead::LessSafeKey> {
    let algorithm = match secret.len() {
        16 => &aead::AES_128_GCM,
        24 => &aead::AES_192_GCM,
        _ => &aead::AES_256_GCM,
    };
    Some(aead::LessSafeKey::new(aead::UnboundKey::new(algorithm, secret).ok()?))
}

fn decrypt_aesgcm(secret: &[u8], ciphertext: &[u8], etcd_key: &[u8]) -> Option<Vec<u8>> {
    let (nonce, rest) = ciphertext.split_first_chunk()?;
    let (nonce, aad) = (aead::Nonce::assume_unique_for_key(*nonce), aead::Aad::from(etcd_key));
    Some(aesgcm_key(secret)?.open_in_place(nonce, aad, &mut rest.to_vec()).ok()?.to_vec())
}

fn encrypt_aesgcm(secret: &[u8], plaintext: &[u8], etcd_key: &[u8]) -> Option<Vec<u8>> {
    let nonce = random_nonce()?;
    let (unique, aad) = (aead::Nonce::assume_unique_for_key(nonce), aead::Aad::from(etcd_key));
    let mut sealed = plaintext.to_vec();
    aesgcm_key(secret)?.seal_in_place_append_tag(unique, aad, &mut sealed).ok()?;
    Some([&nonce[..], &sealed].concat())
}

/// Returns the keystream, and the authenticator whose key is its first 32 bytes.
fn start_secretbox(secret: &[u8], nonce: &[u8]) -> Option<(XSalsa20, Poly1305)> {
    let mut cipher = XSalsa20::new_from_slices(secret, nonce).ok()?;
    let mut tag_key = [0; 32];
    cipher.apply_keystream(&mut tag_key);
    Some((cipher, Poly1305::new(&tag_key.into())))
}

fn decrypt_secretbox(secret: &[u8], ciphertext: &[u8], _etcd_key: &[u8]) -> Option<Vec<u8>> {
    let (nonce, rest) = ciphertext.split_at_checked(24)?;
    let (tag, encrypted) = rest.split_at_checked(16)?;
    let (mut cipher, authenticator) = start_secretbox(secret, nonce)?;
    constant_time::verify_slices_are_equal(tag, &authenticator.compute_unpadded(encrypted)).ok()?;

    let mut plaintext = encrypted.to_vec();
    cipher.apply_keystream(&mut plaintext);
    Some(plaintext)
}

fn encrypt_secretbox(secret: &[u8], plaintext: &[u8], _etcd_key: &[u8]) -> Option<Vec<u8>> {
    let nonce = random_nonce::<24>()?;
    let (mut cipher, authenticator) = start_secretbox(secret, &nonce)?;
    let mut encrypted = plaintext.to_vec();
    cipher.apply_keystream(&mut encrypted);
    Some([&nonce[..], &authenticator.compute_unpadded(&encrypted), &encrypted].concat())
}
