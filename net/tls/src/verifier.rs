//! Verifies the certificates of clients and servers, as nearly like Java as webpki allows.
//!
//! webpki, the library of rustls, verifies the chains. Two cases that Java accepts need no chain.
//! One is a certificate that is itself in the truststore, whatever signed it. The other is an X.509
//! v1 certificate, which the most common openssl recipe creates. A v1 certificate must be signed
//! directly by a CA in the truststore. It has no CA flag, so it cannot act as an intermediate.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter, KeyUsage};
use x509_parser::asn1_rs::{BitString, FromDer as _, Sequence};
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::acceptor::AcceptorError;
use crate::certificate::Certificate;
use crate::refusal::{Refusal, of_webpki};

/// Verifies client certificates against a truststore.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    truststore: Truststore,
    hints: Vec<DistinguishedName>,
    signatures: Signatures,
    is_required: bool,
}

impl ClientVerifier {
    pub(crate) fn new(
        trusted: &[CertificateDer<'static>],
        provider: &CryptoProvider,
        is_required: bool,
    ) -> Result<Self, AcceptorError> {
        // These names are sent to a client, so that it can choose its certificate.
        let hints = root_store(trusted).subjects();
        if hints.is_empty() {
            return Err(AcceptorError::EmptyTruststore);
        }

        Ok(Self {
            truststore: Truststore::new(trusted, provider),
            hints,
            signatures: Signatures(provider.signature_verification_algorithms),
            is_required,
        })
    }
}

/// Builds a rustls root store, skipping certificates that rustls cannot parse.
fn root_store(certificates: &[CertificateDer<'static>]) -> RootCertStore {
    let mut root_store = RootCertStore::empty();
    root_store.add_parsable_certificates(certificates.iter().cloned());
    root_store
}

/// Returns the trusted certificates that are CAs. A directly trusted client certificate is
/// excluded, because its owner could otherwise issue a certificate for any name.
fn authorities(trusted: &[CertificateDer<'static>]) -> Vec<CertificateDer<'static>> {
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
        self.truststore.verify(end_entity, intermediates, Role::Client, now)?;
        Ok(ClientCertVerified::assertion())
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

/// The side of the connection that presents a certificate.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    Client,
    Server,
}

/// Like webpki's own rule, except that `anyExtendedKeyUsage` allows both roles, as in Java.
impl ExtendedKeyUsageValidator for Role {
    fn validate(&self, purposes: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        const ANY: KeyPurposeId<'_> = KeyPurposeId::new(b"\x55\x1d\x25\x00");
        let required = match self {
            Self::Client => KeyUsage::client_auth(),
            Self::Server => KeyUsage::server_auth(),
        };

        match required.validate(purposes) {
            Err(webpki::Error::RequiredEkuNotFoundContext(context))
                if context.present.contains(&ANY.to_decoded_oid()) =>
            {
                Ok(())
            }
            result => result,
        }
    }
}

/// The certificates against which peers are verified.
#[derive(Debug)]
pub(crate) struct Truststore {
    trusted: Vec<CertificateDer<'static>>,
    authorities: RootCertStore,
    algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
}

impl Truststore {
    pub(crate) fn new(trusted: &[CertificateDer<'static>], provider: &CryptoProvider) -> Self {
        Self {
            trusted: trusted.to_vec(),
            authorities: root_store(&authorities(trusted)),
            algorithms: provider.signature_verification_algorithms.all,
        }
    }

    /// Verifies a peer's certificate, except for its host name.
    pub(crate) fn verify(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
    ) -> Result<(), Error> {
        let certificate = Certificate::read(der).map_err(|_| CertificateError::BadEncoding)?;
        // The handshake's signature would fail later, with an error that does not name the cause.
        if !self.supports_key(&certificate.public_key) {
            return Err(Refusal::Key.into());
        }

        let is_trusted_itself = self.trusted.iter().any(|other| other.as_ref() == der.as_ref());
        if !is_trusted_itself && !certificate.is_v1 {
            let leaf = EndEntityCert::try_from(der).map_err(of_webpki)?;
            let roots = &self.authorities.roots;
            let path =
                leaf.verify_for_usage(self.algorithms, roots, intermediates, now, role, None, None);
            return path.map(drop).map_err(of_webpki);
        }

        let now_ms = i64::try_from(now.as_secs()).unwrap_or(i64::MAX).saturating_mul(1000);
        if now_ms < certificate.not_before.0 {
            return Err(CertificateError::NotValidYet.into());
        }
        if now_ms > certificate.not_after.0 {
            return Err(CertificateError::Expired.into());
        }
        if is_trusted_itself { Ok(()) } else { self.verify_v1(der, &certificate, intermediates) }
    }

    /// Checks that a trusted CA has signed a v1 certificate directly.
    fn verify_v1(
        &self,
        der: &CertificateDer<'_>,
        certificate: &Certificate,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let issuers_in = |others: &[CertificateDer<'_>]| -> Vec<Certificate> {
            let others = others.iter().filter_map(|other| Certificate::read(other).ok());
            others.filter(|other| other.is_authority && certificate.is_issued_by(other)).collect()
        };
        let issuers = issuers_in(&self.trusted);
        if issuers.is_empty() {
            if issuers_in(intermediates).iter().any(|issuer| !issuer.is_self_issued()) {
                return Err(Refusal::Version.into());
            }
            return Err(CertificateError::UnknownIssuer.into());
        }

        let parts = SignedParts::read(der).ok_or(CertificateError::BadEncoding)?;
        let mut algorithms = self.algorithms.to_vec();
        algorithms.retain(|algorithm| algorithm.signature_alg_id().as_ref() == parts.algorithm);
        if algorithms.is_empty() {
            return Err(Refusal::of_algorithm(&parts.algorithm).into());
        }

        let is_signed = issuers.iter().any(|issuer| {
            algorithms.iter().any(|algorithm| {
                is_valid(*algorithm, &issuer.public_key, &parts.signed, &parts.signature)
            })
        });
        if is_signed { Ok(()) } else { Err(CertificateError::BadSignature.into()) }
    }

    /// Whether signatures of `key`, a SubjectPublicKeyInfo, can be verified.
    fn supports_key(&self, key: &[u8]) -> bool {
        if let Ok((_, info)) = SubjectPublicKeyInfo::from_der(key)
            && let Ok(PublicKey::RSA(rsa)) = info.parsed()
        {
            let bytes = rsa.modulus.iter().skip_while(|byte| **byte == 0).count();
            return (2048..=8192).contains(&(bytes * 8));
        }

        let Ok((_, info)) = Sequence::from_der(key) else { return false };
        let Ok((_, kind)) = Sequence::from_der(&info.content) else { return false };
        let mut kinds = self.algorithms.iter().map(|algorithm| algorithm.public_key_alg_id());
        kinds.any(|supported| supported.as_ref() == kind.content.as_ref())
    }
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

    /// Verifies a handshake signature. rustls does this unless it cannot parse the certificate,
    /// which is then a v1 certificate or itself in the truststore.
    fn check(
        &self,
        verify: Verify,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if EndEntityCert::try_from(der).is_ok() {
            return verify(message, der, signed, &self.0);
        }

        let certificate = Certificate::read(der).map_err(|_| CertificateError::BadEncoding)?;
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
