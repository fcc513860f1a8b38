//! Creates a CA and signed certificates for a test cluster, as PEM and PKCS12.
//!
//! It is only suitable for tests. The CA cannot revoke certificates.

use std::time::Duration;

use millrace_io::WallMs;
use p12_keystore::{KeyStore, KeyStoreEntry, PrivateKey, PrivateKeyChain};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::certificate::Certificate;
use crate::keystore::{KeyMaterial, Passwords, read_key};

/// A certificate authority with its key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate_pem: String,
    certificate_der: CertificateDer<'static>,
    from: WallMs,
    days: u32,
}

/// The intended use of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The certificate is for a broker, which can also use it as a client of other brokers.
    Broker,
    /// The certificate is for client authentication only.
    Client,
}

/// A key with its certificate.
pub struct Signed {
    /// The key and certificates in PEM format.
    pub pem: String,
    /// The key and certificates as a PKCS12 keystore.
    pub pkcs12: Vec<u8>,
}

/// The reason why a key or certificate could not be created.
#[derive(Debug, thiserror::Error)]
pub enum MakeError {
    /// A name is invalid, or generating or signing failed.
    #[error(transparent)]
    Certificate(#[from] rcgen::Error),
    /// The PKCS12 encoding failed.
    #[error(transparent)]
    Keystore(#[from] p12_keystore::error::Error),
}

impl Authority {
    /// Creates a CA. Its certificates are valid for `days` days, starting one day before `now` to
    /// allow for clock skew.
    pub fn new(name: &str, now: WallMs, days: u32) -> Result<Self, MakeError> {
        let from = WallMs(now.0 - DAY_MS);
        let mut params = params(name, &[], from, days)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?;
        Ok(Self {
            issuer: Issuer::new(params, key),
            certificate_pem: certificate.pem(),
            certificate_der: certificate.der().clone(),
            from,
            days,
        })
    }

    /// Restores a CA from the text of [`Self::export`], or returns `None` if it is another text.
    /// `now` and `days` apply to the certificates that it signs, as in [`Self::new`].
    pub fn import(text: &str, now: WallMs, days: u32) -> Option<Self> {
        let material = read_key(text.as_bytes(), Passwords::default()).ok()?;
        let certificate_der = material.chain.into_iter().next()?;
        let certificate = Certificate::read(&certificate_der).ok()?;
        let name = certificate.common_name?;

        // The text after the key is copied into every keystore, so it must hold no key.
        let (key_pem, certificate_pem) = text.split_at(text.find("-----BEGIN CERTIFICATE")?);
        if !certificate.is_authority
            || certificate.subject != format!("CN={name}")
            || certificate_pem.contains("PRIVATE KEY")
        {
            return None;
        }

        let from = WallMs(now.0 - DAY_MS);
        let key = KeyPair::from_pem(key_pem).ok()?;
        let issuer = Issuer::new(params(&name, &[], from, days).ok()?, key);
        let certificate_pem = certificate_pem.to_owned();
        Some(Self { issuer, certificate_pem, certificate_der, from, days })
    }

    /// Returns the CA's private key and its certificate as PEM.
    pub fn export(&self) -> String {
        self.issuer.key().serialize_pem() + &self.certificate_pem
    }

    /// Sets the validity period of the certificates that it signs. Its own does not change.
    #[must_use]
    pub fn signing_for(self, days: u32) -> Self {
        Self { days, ..self }
    }

    /// Whether this CA has signed the certificate of a keystore. [`read_key`] has checked that the
    /// certificate belongs to the keystore's key.
    pub fn has_issued(&self, keystore: &KeyMaterial) -> bool {
        let [leaf, issuer, ..] = keystore.chain.as_slice() else { return false };
        let Ok((_, leaf)) = X509Certificate::from_der(leaf) else { return false };
        let Ok((_, own)) = X509Certificate::from_der(&self.certificate_der) else { return false };

        *issuer == self.certificate_der && leaf.verify_signature(Some(own.public_key())).is_ok()
    }

    /// Whether the CA is valid for as long as the certificates that it signs.
    pub fn outlasts_certificates(&self) -> bool {
        let end_s = (self.from.0 + i64::from(self.days) * DAY_MS) / 1000;
        Certificate::read(&self.certificate_der).is_ok_and(|own| own.not_after.0 / 1000 >= end_s)
    }

    /// Returns the CA certificate as a PEM truststore.
    pub fn pem(&self) -> String {
        self.certificate_pem.clone()
    }

    /// Returns the CA certificate as a PKCS12 truststore.
    pub fn pkcs12(&self, password: &str) -> Result<Vec<u8>, MakeError> {
        let mut store = KeyStore::new();
        let certificate = p12_keystore::Certificate::from_der(&self.certificate_der)?;
        store.add_entry("authority", KeyStoreEntry::Certificate(certificate));
        Ok(store.writer(password).write()?)
    }

    /// Generates a key and signs a certificate for it.
    ///
    /// - `hosts` lists the host names and addresses that clients connect to.
    /// - `password` protects the PKCS12 keystore.
    pub fn sign(
        &self,
        name: &str,
        hosts: &[String],
        purpose: Purpose,
        password: &str,
    ) -> Result<Signed, MakeError> {
        let mut params = params(name, hosts, self.from, self.days)?;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match purpose {
            Purpose::Broker => {
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
            }
            Purpose::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };
        params.use_authority_key_identifier_extension = true;

        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer)?;

        let chain = [certificate.der(), &self.certificate_der]
            .map(|der| p12_keystore::Certificate::from_der(der));
        let chain = chain.into_iter().collect::<Result<Vec<_>, _>>()?;
        let private = PrivateKey::from_der(key.serialized_der())?;
        let mut store = KeyStore::new();
        let local_key_id = "1";
        let entry = PrivateKeyChain::new(local_key_id, private, chain);
        store.add_entry(name, KeyStoreEntry::PrivateKeyChain(entry));

        Ok(Signed {
            pem: format!("{}{}{}", key.serialize_pem(), certificate.pem(), self.certificate_pem),
            pkcs12: store.writer(password).write()?,
        })
    }
}

fn params(
    name: &str,
    hosts: &[String],
    from: WallMs,
    days: u32,
) -> Result<CertificateParams, MakeError> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);

    // A clock before 1970 counts as 1970.
    let seconds = u64::try_from(from.0 / 1000).unwrap_or(0);
    params.not_before = date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    params.not_after = params.not_before + Duration::from_secs(u64::from(days) * 86_400);
    Ok(params)
}

const DAY_MS: i64 = 86_400_000;
