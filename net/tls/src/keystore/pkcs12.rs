//! Reads PKCS12 as `keytool` and `openssl pkcs12` write it, including legacy encryption schemes.

use p12_keystore::Pkcs12Archive;
use p12_keystore::error::Error;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};

use super::{Contents, KeystoreError, Passwords};

#[expect(clippy::wildcard_enum_match_arm, reason = "a library's enum, which may grow")]
pub(super) fn read(bytes: &[u8], passwords: Passwords<'_>) -> Result<Contents, KeystoreError> {
    let password = passwords.store.unwrap_or_default();
    let archive = Pkcs12Archive::from_pkcs12(bytes, password).map_err(|error| match error {
        Error::MacError(_) | Error::Pkcs5Error(_) | Error::UnpadError => match passwords.store {
            Some(_) => KeystoreError::WrongPassword,
            None => KeystoreError::NoPassword,
        },
        Error::UnsupportedEncryptionScheme | Error::UnsupportedMacAlgorithm => {
            KeystoreError::Damaged("it uses an unsupported encryption scheme")
        }
        _ => KeystoreError::Damaged("the PKCS12 data is invalid or corrupt"),
    })?;

    let der = |bag: &p12_keystore::CertificateBag| CertificateDer::from(bag.cert.as_der().to_vec());
    // Besides the marked certificates, a key's own certificate is trusted. It has a local key id,
    // and the rest of its chain has none.
    let is_trusted = |bag: &&p12_keystore::CertificateBag| {
        bag.trusted || bag.local_key_id.is_some() && !archive.keys.is_empty()
    };

    Ok(Contents {
        key: archive
            .keys
            .first()
            .map(|bag| PrivatePkcs8KeyDer::from(bag.key.as_der().to_vec()).into()),
        certificates: archive.certs.iter().map(der).collect(),
        trusted: archive.certs.iter().filter(is_trusted).map(der).collect(),
    })
}
