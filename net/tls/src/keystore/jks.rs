//! Reads JKS, which was Java's default keystore format before version 9 and which older guides use.
//!
//! ```text
//!  FEEDFEED  version 2  count  entries...  SHA-1 of password, "Mighty Aphrodite" and all before
//!  key:          1  alias  date  wrapped key  chain of certificates
//!  certificate:  2  alias  date  certificate
//!  wrapped key:  salt 20, key XOR a chain of SHA-1s that begins with password and salt, SHA-1 20
//! ```
//!
//! Lengths are big-endian. A name has a 2-byte length, and everything else a 4-byte length.

use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};

use super::{Contents, KeystoreError, Passwords, Purpose};

pub(super) const MAGIC: [u8; 4] = [0xfe, 0xed, 0xfe, 0xed];
const HASH_BYTES: usize = 20;
const DATE_BYTES: usize = 8;
const KEY_ENTRY: u32 = 1;
const CERTIFICATE_ENTRY: u32 = 2;
const DAMAGED: KeystoreError = KeystoreError::Damaged("the JKS data is corrupt");

/// Reads a JKS store. Its last bytes are a SHA-1 hash of the password, a phrase that the format
/// fixes, and the rest of the file.
pub(super) fn read(
    bytes: &[u8],
    passwords: Passwords<'_>,
    purpose: Purpose,
) -> Result<Contents, KeystoreError> {
    let (body, hash) = bytes.split_at(bytes.len().saturating_sub(HASH_BYTES));
    // Integrity cannot be checked without the password, but Java still reads the certificates.
    if let Some(store) = passwords.store
        && sha1(&[&utf16(store), b"Mighty Aphrodite", body]) != hash
    {
        return Err(KeystoreError::WrongPassword);
    }

    let mut reader = Reader(body.get(MAGIC.len()..).ok_or(DAMAGED)?);
    let version = reader.int()?;
    let mut contents = Contents::default();
    // An inflated count is harmless, because every entry consumes input.
    for _ in 0..reader.int()? {
        let tag = reader.int()?;
        let _alias = reader.name()?;
        let _date = reader.take(DATE_BYTES)?;

        match tag {
            KEY_ENTRY => {
                let wrapped = reader.block()?;
                let mut chain = Vec::new();
                for _ in 0..reader.int()? {
                    chain.push(reader.certificate(version)?);
                }
                // In a truststore, Java trusts a key's own certificate but not its issuers.
                contents.trusted.extend(chain.first().cloned());
                if purpose == Purpose::Key && contents.key.is_none() {
                    let password = passwords.key.or(passwords.store);
                    let key = decrypt_key(wrapped, password.ok_or(KeystoreError::NoPassword)?)?;
                    contents.key = Some(PrivatePkcs8KeyDer::from(key).into());
                    contents.certificates.append(&mut chain);
                }
            }
            CERTIFICATE_ENTRY => contents.trusted.push(reader.certificate(version)?),
            _ => return Err(DAMAGED),
        }
    }
    Ok(contents)
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, bytes: usize) -> Result<&'a [u8], KeystoreError> {
        let (taken, rest) = self.0.split_at_checked(bytes).ok_or(DAMAGED)?;
        self.0 = rest;
        Ok(taken)
    }

    fn int(&mut self) -> Result<u32, KeystoreError> {
        Ok(u32::from_be_bytes(*self.take(4)?.first_chunk().ok_or(DAMAGED)?))
    }

    fn name(&mut self) -> Result<&'a [u8], KeystoreError> {
        let length = u16::from_be_bytes(*self.take(2)?.first_chunk().ok_or(DAMAGED)?);
        self.take(length.into())
    }

    fn block(&mut self) -> Result<&'a [u8], KeystoreError> {
        let bytes = self.int()?;
        self.take(bytes as usize)
    }

    fn certificate(&mut self, version: u32) -> Result<CertificateDer<'static>, KeystoreError> {
        if version == 2 {
            let _certificate_type = self.name()?;
        }
        Ok(CertificateDer::from(self.block()?.to_vec()))
    }
}

/// Decrypts a private key, which is an `EncryptedPrivateKeyInfo` with Sun's proprietary cipher.
fn decrypt_key(wrapped: &[u8], password: &str) -> Result<Vec<u8>, KeystoreError> {
    use x509_parser::asn1_rs::{FromDer as _, OctetString, Sequence};
    // SEQUENCE { SEQUENCE { OID 1.3.6.1.4.1.42.2.17.1.1, NULL }, OCTET STRING }
    let (_, outer) = Sequence::from_der(wrapped).map_err(|_| DAMAGED)?;
    let (rest, _) = Sequence::from_der(&outer.content).map_err(|_| DAMAGED)?;
    let (_, sealed) = OctetString::from_der(rest).map_err(|_| DAMAGED)?;
    let sealed = sealed.as_ref();
    if sealed.len() < 2 * HASH_BYTES {
        return Err(DAMAGED);
    }

    let (salt, rest) = sealed.split_at(HASH_BYTES);
    let (ciphertext, checksum) = rest.split_at(rest.len() - HASH_BYTES);
    let password = utf16(password);

    let mut keystream = salt.to_vec();
    let mut key = Vec::with_capacity(ciphertext.len());
    for piece in ciphertext.chunks(HASH_BYTES) {
        keystream = sha1(&[&password, &keystream]);
        key.extend(piece.iter().zip(&keystream).map(|(byte, mask)| byte ^ mask));
    }

    if sha1(&[&password, &key]) == checksum {
        Ok(key)
    } else {
        Err(KeystoreError::WrongKeyPassword)
    }
}

fn utf16(password: &str) -> Vec<u8> {
    password.encode_utf16().flat_map(u16::to_be_bytes).collect()
}

fn sha1(parts: &[&[u8]]) -> Vec<u8> {
    let mut context = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    for part in parts {
        context.update(part);
    }
    context.finish().as_ref().to_vec()
}
