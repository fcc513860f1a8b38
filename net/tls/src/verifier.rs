//! Verifies client certificates in the same way as Java.
//!
//! rustls does the verification, except for two cases that Java accepts and rustls rejects. One is
//! a certificate that is itself in the truststore, whatever signed it. The other is an X.509 v1
//! certificate, which the most common openssl recipe creates. A v1 certificate must be signed
//! directly by a CA in the truststore. It has no CA flag, so it cannot act as an intermediate.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use x509_parser::asn1_rs::{BitString, FromDer as _, Sequence};

use crate::acceptor::AcceptorError;
use crate::certificate::Certificate;

/// Verifies client certificates against a truststore.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    /// The verifier for CA-signed certificates, or `None` if no CA is trusted.
    by_authorities: Option<Arc<dyn ClientCertVerifier>>,
    trusted: Vec<CertificateDer<'static>>,
    hints: Vec<DistinguishedName>,
    signatures: Signatures,
    is_required: bool,
}

impl ClientVerifier {
    pub(crate) fn new(
        trusted: &[CertificateDer<'static>],
        provider: &Arc<CryptoProvider>,
        is_required: bool,
    ) -> Result<Self, AcceptorError> {
        // These names are sent to a client, so that it can choose its certificate.
        let hints = root_store(trusted).subjects();
        if hints.is_empty() {
            return Err(AcceptorError::EmptyTruststore);
        }

        let authorities = root_store(&authorities(trusted));
        let by_authorities = if authorities.is_empty() {
            None
        } else {
            let roots = Arc::new(authorities);
            let built =
                WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(provider)).build();
            Some(built.map_err(|error| AcceptorError::Other(error.to_string()))?)
        };

        Ok(Self {
            by_authorities,
            trusted: trusted.to_vec(),
            hints,
            signatures: Signatures(provider.signature_verification_algorithms),
            is_required,
        })
    }
}

/// Builds a rustls root store, skipping certificates that rustls cannot parse.
pub(crate) fn root_store(certificates: &[CertificateDer<'static>]) -> RootCertStore {
    let mut root_store = RootCertStore::empty();
    root_store.add_parsable_certificates(certificates.iter().cloned());
    root_store
}

/// Returns the trusted certificates that are CAs. A directly trusted client certificate is
/// excluded, because its owner could otherwise issue a certificate for any name.
pub(crate) fn authorities(trusted: &[CertificateDer<'static>]) -> Vec<CertificateDer<'static>> {
    let may_sign = |der: &&CertificateDer<'static>| {
        Certificate::read(der).is_ok_and(|certificate| certificate.is_authority)
    };
    trusted.iter().filter(may_sign).cloned().collect()
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verdict =
            verify_java_exceptions(end_entity, &self.trusted, now, self.signatures.algorithms())?;
        match (verdict, &self.by_authorities) {
            (Verdict::Accepted, _) => Ok(ClientCertVerified::assertion()),
            (Verdict::NeedsChainVerification, Some(inner)) => {
                inner.verify_client_cert(end_entity, intermediates, now)
            }
            (Verdict::NeedsChainVerification, None) => Err(CertificateError::UnknownIssuer.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.schemes()
    }
}

/// The result of the checks that run before rustls verifies a certificate.
pub(crate) enum Verdict {
    /// The certificate is accepted.
    Accepted,
    /// The certificate needs normal verification by rustls.
    NeedsChainVerification,
}

/// Verifies the certificates that Java accepts but rustls would reject.
pub(crate) fn verify_java_exceptions(
    der: &CertificateDer<'_>,
    trusted: &[CertificateDer<'static>],
    now: UnixTime,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<Verdict, Error> {
    let certificate = Certificate::read(der).map_err(|_| CertificateError::BadEncoding)?;
    let is_trusted_itself = trusted.iter().any(|other| other.as_ref() == der.as_ref());
    if !is_trusted_itself && !certificate.is_v1 {
        return Ok(Verdict::NeedsChainVerification);
    }

    let now_ms = i64::try_from(now.as_secs()).unwrap_or(i64::MAX).saturating_mul(1000);
    if now_ms < certificate.not_before.0 {
        return Err(CertificateError::NotValidYet.into());
    }
    if now_ms > certificate.not_after.0 {
        return Err(CertificateError::Expired.into());
    }
    if is_trusted_itself {
        return Ok(Verdict::Accepted);
    }

    // What remains is a v1 certificate, which a trusted CA must have signed directly.
    let issuers = trusted.iter().filter_map(|other| Certificate::read(other).ok());
    let mut issuers =
        issuers.filter(|other| other.is_authority && certificate.is_issued_by(other)).peekable();
    if issuers.peek().is_none() {
        return Err(CertificateError::UnknownIssuer.into());
    }

    let parts = SignedParts::read(der).ok_or(CertificateError::BadEncoding)?;
    let is_signed = issuers.any(|issuer| {
        algorithms.all.iter().any(|algorithm| {
            algorithm.signature_alg_id().as_ref() == parts.algorithm
                && is_valid(*algorithm, &issuer.public_key, &parts.signed, &parts.signature)
        })
    });
    if is_signed { Ok(Verdict::Accepted) } else { Err(CertificateError::BadSignature.into()) }
}

/// The rustls function that verifies a handshake signature in one TLS version.
type Verify = fn(
    &[u8],
    &CertificateDer<'_>,
    &DigitallySignedStruct,
    &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error>;

/// Verifies handshake signatures, which prove that a client or server owns its certificate's key.
#[derive(Debug)]
pub(crate) struct Signatures(pub(crate) WebPkiSupportedAlgorithms);

impl Signatures {
    pub(crate) const fn algorithms(&self) -> &WebPkiSupportedAlgorithms {
        &self.0
    }

    pub(crate) fn schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }

    pub(crate) fn verify_tls12(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check(verify_tls12_signature, message, certificate, signed)
    }

    pub(crate) fn verify_tls13(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check(verify_tls13_signature, message, certificate, signed)
    }

    /// Verifies a handshake signature. rustls does this except for X.509 v1 certificates.
    fn check(
        &self,
        verify: Verify,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = Certificate::read(der).map_err(|_| CertificateError::BadEncoding)?;
        if !certificate.is_v1 {
            return verify(message, der, signed, &self.0);
        }

        let scheme = self.0.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = scheme.map(|(_, algorithms)| algorithms.iter()).into_iter().flatten();
        let key = &certificate.public_key;
        if algorithms.any(|algorithm| is_valid(*algorithm, key, message, signed.signature())) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Err(CertificateError::BadSignature.into())
    }
}

/// Returns whether `key`, a SubjectPublicKeyInfo, matches the algorithm and verifies `signature`
/// for `message`.
fn is_valid(
    algorithm: &dyn SignatureVerificationAlgorithm,
    key: &[u8],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let Ok((_, info)) = Sequence::from_der(key) else { return false };
    let Ok((rest, kind)) = Sequence::from_der(&info.content) else { return false };
    let Ok((_, bits)) = BitString::from_der(rest) else { return false };
    algorithm.public_key_alg_id().as_ref() == kind.content.as_ref()
        && algorithm.verify_signature(bits.as_ref(), message, signature).is_ok()
}

/// A certificate's signed data, signature algorithm and signature.
struct SignedParts {
    signed: Vec<u8>,
    algorithm: Vec<u8>,
    signature: Vec<u8>,
}

impl SignedParts {
    fn read(der: &[u8]) -> Option<Self> {
        // A certificate is a sequence of the signed data, the algorithm and the signature. The
        // signature also covers the tag and the length of the signed data.
        let (_, certificate) = Sequence::from_der(der).ok()?;
        let (rest, _) = Sequence::from_der(&certificate.content).ok()?;
        let signed = &certificate.content[..certificate.content.len() - rest.len()];
        let (rest, algorithm) = Sequence::from_der(rest).ok()?;
        let (_, signature) = BitString::from_der(rest).ok()?;
        Some(Self {
            signed: signed.to_vec(),
            algorithm: algorithm.content.to_vec(),
            signature: signature.as_ref().to_vec(),
        })
    }
}
