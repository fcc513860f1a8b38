//! Parses the X.509 fields that Millrace uses: subject, issuer, validity and public key.
//!
//! Trust decisions are left to rustls and the verifier.

use millrace_io::WallMs;
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

use crate::name;

/// The relevant fields of a parsed certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The subject as Java's `X500Principal.getName()` writes it: RFC 2253, the most specific part
    /// first.
    pub subject: String,
    /// The most specific CN of the subject.
    pub common_name: Option<String>,
    /// The issuer, in the same format as the subject.
    pub issuer: String,
    /// The start of the validity period.
    pub not_before: WallMs,
    /// The end of the validity period.
    pub not_after: WallMs,
    /// The subject alternative names for host verification, sorted, as `DNS:host` or `IP:address`.
    pub alternative_names: Vec<String>,
    /// Whether this is an X.509 v1 certificate, which has no extensions or alternative names.
    pub is_v1: bool,
    /// Whether the certificate may sign others. That holds for a CA certificate, and for a
    /// self-signed v1 certificate, which has no CA flag.
    pub is_authority: bool,
    /// The public key as a DER-encoded SubjectPublicKeyInfo.
    pub(crate) public_key: Vec<u8>,
    /// The DER-encoded subject, which is compared with `issuer_der` to build a chain.
    subject_der: Vec<u8>,
    issuer_der: Vec<u8>,
}

/// The error for data that is not an X.509 certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateError;

impl Certificate {
    /// Parses a DER-encoded certificate.
    pub fn read(der: &CertificateDer<'_>) -> Result<Self, CertificateError> {
        let (_, parsed) = X509Certificate::from_der(der).map_err(|_| CertificateError)?;
        let validity = parsed.validity();
        let ms = |seconds: i64| WallMs(seconds.saturating_mul(1000));
        let names = parsed.subject_alternative_name().ok().flatten();
        let names = names.map(|extension| extension.value.general_names.as_slice());
        let mut alternative_names: Vec<String> =
            names.unwrap_or_default().iter().filter_map(alternative_name).collect();
        alternative_names.sort();

        let common_name = parsed.subject().iter_common_name().last();
        let is_v1 = parsed.version() == X509Version::V1;
        // A v1 certificate has no CA extension, so it counts as a CA if it is self-issued.
        let is_authority = if is_v1 { parsed.subject() == parsed.issuer() } else { parsed.is_ca() };
        Ok(Self {
            subject: name::rfc2253(parsed.subject()),
            common_name: common_name.and_then(|name| name.as_str().ok()).map(str::to_owned),
            issuer: name::rfc2253(parsed.issuer()),
            not_before: ms(validity.not_before.timestamp()),
            not_after: ms(validity.not_after.timestamp()),
            alternative_names,
            is_v1,
            is_authority,
            public_key: parsed.public_key().raw.to_vec(),
            subject_der: parsed.subject().as_raw().to_vec(),
            issuer_der: parsed.issuer().as_raw().to_vec(),
        })
    }

    /// Returns whether this certificate's issuer is the subject of `other`.
    pub(crate) fn is_issued_by(&self, other: &Self) -> bool {
        self.issuer_der == other.subject_der
    }

    /// Returns whether the issuer equals the subject, as in a root CA certificate.
    pub(crate) fn is_self_issued(&self) -> bool {
        self.issuer_der == self.subject_der
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "a library's enum, which may grow")]
fn alternative_name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(host) => Some(format!("DNS:{}", host.to_ascii_lowercase())),
        GeneralName::IPAddress(bytes) => {
            let address = match bytes.len() {
                4 => std::net::IpAddr::from(*bytes.first_chunk::<4>()?),
                16 => std::net::IpAddr::from(*bytes.first_chunk::<16>()?),
                _ => return None,
            };
            Some(format!("IP:{address}"))
        }
        GeneralName::URI(uri) => Some(format!("URI:{uri}")),
        GeneralName::RFC822Name(address) => Some(format!("email:{address}")),
        _ => None,
    }
}

/// Builds the chain that a server presents: the certificate for `public_key`, then each issuer in
/// turn. Unrelated certificates are dropped. Returns `None` if no certificate matches the key.
pub(crate) fn chain_of(
    public_key: &[u8],
    certificates: &[CertificateDer<'static>],
) -> Option<Vec<CertificateDer<'static>>> {
    let mut remaining: Vec<(Certificate, &CertificateDer<'static>)> = certificates
        .iter()
        .filter_map(|der| Certificate::read(der).ok().map(|certificate| (certificate, der)))
        .collect();
    let leaf =
        remaining.iter().position(|(certificate, _)| certificate.public_key == public_key)?;
    let (mut last, der) = remaining.remove(leaf);

    let mut chain = vec![der.clone()];
    while !last.is_self_issued()
        && let Some(next) = remaining.iter().position(|(other, _)| last.is_issued_by(other))
    {
        let (certificate, der) = remaining.remove(next);
        chain.push(der.clone());
        last = certificate;
    }
    Some(chain)
}
