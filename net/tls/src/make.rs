//! Creates a CA and signed certificates for a test cluster, as PEM and PKCS12.
//!
//! It is only suitable for tests. The CA's key is never stored, so it cannot sign or revoke
//! certificates later.

use std::time::Duration;

use millrace_io::WallMs;
use p12_keystore::{KeyStore, KeyStoreEntry, PrivateKey, PrivateKeyChain};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, date_time_ymd,
};

/// A certificate authority whose key exists only in memory.
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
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
        let issuer = CertifiedIssuer::self_signed(params, key)?;
        Ok(Self { issuer, from, days })
    }

    /// Returns the CA certificate as a PEM truststore.
    pub fn pem(&self) -> String {
        self.issuer.pem()
    }

    /// Returns the CA certificate as a PKCS12 truststore.
    pub fn pkcs12(&self, password: &str) -> Result<Vec<u8>, MakeError> {
        let mut store = KeyStore::new();
        let certificate = p12_keystore::Certificate::from_der(self.issuer.der())?;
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

        let chain = [certificate.der(), self.issuer.der()]
            .map(|der| p12_keystore::Certificate::from_der(der));
        let chain = chain.into_iter().collect::<Result<Vec<_>, _>>()?;
        let private = PrivateKey::from_der(key.serialized_der())?;
        let mut store = KeyStore::new();
        let local_key_id = "1";
        let entry = PrivateKeyChain::new(local_key_id, private, chain);
        store.add_entry(name, KeyStoreEntry::PrivateKeyChain(entry));

        Ok(Signed {
            pem: format!("{}{}{}", key.serialize_pem(), certificate.pem(), self.issuer.pem()),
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
