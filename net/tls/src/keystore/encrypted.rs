//! Password-encrypted PKCS#8 keys: PBES2 (RFC 8018), and the older schemes that Java reads, which
//! are those of PKCS#12 (RFC 7292, appendix C) and PBES1 with MD5 and DES.

use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockCipherDecrypt, BlockModeDecrypt as _, KeyInit, KeyIvInit as _};
use md5::{Digest as _, Md5};
use pkcs8::der::asn1::{AnyRef, OctetStringRef};
use pkcs8::der::{self, Decode as _};
use pkcs8::{AlgorithmIdentifierRef, EncryptedPrivateKeyInfoRef, PrivateKeyInfoRef};
use pkcs12::kdf::{Pkcs12KeyType, derive_key_utf8};
use pkcs12::pbe_params::Pkcs12PbeParams;
use rc4::StreamCipher as _;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

use super::KeystoreError;

const DAMAGED: KeystoreError = KeystoreError::Damaged("the encrypted private key is corrupt");
/// A higher iteration count is treated as corruption, because it would delay startup for minutes.
const ITERATIONS_MAX: i32 = 5_000_000;

/// Decrypts an `EncryptedPrivateKeyInfo`.
pub(super) fn decrypt(der: &[u8], password: &str) -> Result<PrivateKeyDer<'static>, KeystoreError> {
    let (algorithm, data) = split(der).map_err(|_| DAMAGED)?;
    let scheme = || Scheme::read(&algorithm, password);
    let plain = match algorithm.oid.to_string().as_str() {
        // This is PBES2. The identifiers after it are PBES1 and the schemes of PKCS#12.
        "1.2.840.113549.1.5.13" => {
            let key = EncryptedPrivateKeyInfoRef::try_from(der).map_err(|_| unsupported())?;
            key.decrypt(password).ok().map(|plain| plain.as_bytes().to_vec())
        }
        "1.2.840.113549.1.5.3" => scheme()?.md5_des(data),
        // The first argument is the key size in bytes.
        "1.2.840.113549.1.12.1.1" => scheme()?.rc4(16, data),
        "1.2.840.113549.1.12.1.2" => scheme()?.rc4(5, data),
        "1.2.840.113549.1.12.1.3" => scheme()?.cbc::<des::TdesEde3>(24, data),
        "1.2.840.113549.1.12.1.4" => scheme()?.cbc::<des::TdesEde2>(16, data),
        "1.2.840.113549.1.12.1.5" => scheme()?.cbc::<rc2::Rc2>(16, data),
        "1.2.840.113549.1.12.1.6" => scheme()?.cbc::<rc2::Rc2>(5, data),
        _ => return Err(unsupported()),
    };

    // These schemes have no checksum, so a wrong password may yield random bytes without an error.
    let key = plain.filter(|plain| PrivateKeyInfoRef::from_der(plain).is_ok());
    Ok(PrivatePkcs8KeyDer::from(key.ok_or(KeystoreError::WrongKeyPassword)?).into())
}

fn unsupported() -> KeystoreError {
    let reason =
        "its encryption is not supported; encrypt it again with openssl pkcs8 -topk8 -v2 aes256";
    KeystoreError::Unusable(reason.to_owned())
}

/// Splits an `EncryptedPrivateKeyInfo` into its algorithm and encrypted data.
fn split(der: &[u8]) -> der::Result<(AlgorithmIdentifierRef<'_>, &[u8])> {
    AnyRef::from_der(der)?.sequence(|reader| {
        let algorithm = AlgorithmIdentifierRef::decode(reader)?;
        Ok((algorithm, <&OctetStringRef>::decode(reader)?.as_bytes()))
    })
}

/// The inputs of key derivation in the older schemes. Each method returns `None` if decryption
/// fails.
struct Scheme<'a> {
    password: &'a str,
    parameters: Pkcs12PbeParams,
}

impl<'a> Scheme<'a> {
    fn read(
        algorithm: &AlgorithmIdentifierRef<'_>,
        password: &'a str,
    ) -> Result<Self, KeystoreError> {
        let parameters: Pkcs12PbeParams =
            algorithm.parameters.and_then(|any| any.decode_as().ok()).ok_or(DAMAGED)?;
        if !(1..=ITERATIONS_MAX).contains(&parameters.iterations) {
            return Err(DAMAGED);
        }
        Ok(Self { password, parameters })
    }

    fn derive(&self, purpose: Pkcs12KeyType, bytes: usize) -> Option<Vec<u8>> {
        let Pkcs12PbeParams { salt, iterations } = &self.parameters;
        derive_key_utf8::<sha1::Sha1>(self.password, salt.as_bytes(), purpose, *iterations, bytes)
            .ok()
    }

    fn cbc<C: BlockCipherDecrypt + KeyInit>(
        &self,
        key_bytes: usize,
        data: &[u8],
    ) -> Option<Vec<u8>> {
        let key = self.derive(Pkcs12KeyType::EncryptionKey, key_bytes)?;
        decrypt_cbc::<C>(&key, &self.derive(Pkcs12KeyType::Iv, 8)?, data)
    }

    fn rc4(&self, key_bytes: usize, data: &[u8]) -> Option<Vec<u8>> {
        let key = self.derive(Pkcs12KeyType::EncryptionKey, key_bytes)?;
        let mut plain = data.to_vec();
        rc4::Rc4::new_from_slice(&key).ok()?.apply_keystream(&mut plain);
        Some(plain)
    }

    /// PBKDF1 yields the key and the IV as the two halves of an iterated hash.
    fn md5_des(&self, data: &[u8]) -> Option<Vec<u8>> {
        let Pkcs12PbeParams { salt, iterations } = &self.parameters;
        let first = Md5::digest([self.password.as_bytes(), salt.as_bytes()].concat());
        let hash = (1..*iterations).fold(first, |hash, _| Md5::digest(hash));
        decrypt_cbc::<des::Des>(&hash[..8], &hash[8..], data)
    }
}

fn decrypt_cbc<C: BlockCipherDecrypt + KeyInit>(
    key: &[u8],
    iv: &[u8],
    data: &[u8],
) -> Option<Vec<u8>> {
    cbc::Decryptor::<C>::new_from_slices(key, iv).ok()?.decrypt_padded_vec::<Pkcs7>(data).ok()
}
