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
const DAMAGED: KeystoreError = KeystoreError::Damaged("the JKS data is corrupt");

pub(super) fn read(
    bytes: &[u8],
    passwords: Passwords<'_>,
    purpose: Purpose,
) -> Result<Contents, KeystoreError> {
    let (body, hash) =
        bytes.split_at_checked(bytes.len().saturating_sub(HASH_BYTES)).ok_or(DAMAGED)?;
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
        let alias_bytes = u16::from_be_bytes(*reader.take(2)?.first_chunk().ok_or(DAMAGED)?);
        reader.take(usize::from(alias_bytes) + 8)?;
        match tag {
            1 => {
                let wrapped = reader.block()?;
                let mut chain = Vec::new();
                for _ in 0..reader.int()? {
                    chain.push(reader.certificate(version)?);
                }
                contents.trusted.extend(chain.first().cloned());
                if purpose == Purpose::Key && contents.key.is_none() {
                    let password = passwords.key.or(passwords.store);
                    let key = unwrap(wrapped, password.ok_or(KeystoreError::NoPassword)?)?;
                    contents.key = Some(PrivatePkcs8KeyDer::from(key).into());
                    contents.certificates.append(&mut chain);
                }
            }
            2 => contents.trusted.push(reader.certificate(version)?),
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

    fn block(&mut self) -> Result<&'a [u8], KeystoreError> {
        let bytes = self.int()?;
        self.take(bytes as usize)
    }

    fn certificate(&mut self, version: u32) -> Result<CertificateDer<'static>, KeystoreError> {
        if version == 2 {
            let kind_bytes = u16::from_be_bytes(*self.take(2)?.first_chunk().ok_or(DAMAGED)?);
            self.take(usize::from(kind_bytes))?;
        }
        Ok(CertificateDer::from(self.block()?.to_vec()))
    }
}

/// Decrypts a private key, which is an `EncryptedPrivateKeyInfo` with Sun's proprietary cipher.
fn unwrap(wrapped: &[u8], password: &str) -> Result<Vec<u8>, KeystoreError> {
    use x509_parser::asn1_rs::{FromDer as _, OctetString, Sequence};
    // SEQUENCE { SEQUENCE { OID 1.3.6.1.4.1.42.2.17.1.1, NULL }, OCTET STRING }
    let (_, outer) = Sequence::from_der(wrapped).map_err(|_| DAMAGED)?;
    let (behind, _) = Sequence::from_der(&outer.content).map_err(|_| DAMAGED)?;
    let (_, sealed) = OctetString::from_der(behind).map_err(|_| DAMAGED)?;
    let sealed = sealed.as_ref();
    if sealed.len() < 2 * HASH_BYTES {
        return Err(DAMAGED);
    }
    let (salt, rest) = sealed.split_at(HASH_BYTES);
    let (hidden, check) = rest.split_at(rest.len() - HASH_BYTES);
    let password = utf16(password);
    let mut pad = salt.to_vec();
    let mut key = Vec::with_capacity(hidden.len());
    for piece in hidden.chunks(HASH_BYTES) {
        pad = sha1(&[&password, &pad]);
        key.extend(piece.iter().zip(&pad).map(|(hidden, pad)| hidden ^ pad));
    }
    if sha1(&[&password, &key]) == check { Ok(key) } else { Err(KeystoreError::WrongKeyPassword) }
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
