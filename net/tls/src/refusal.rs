//! Explains in plain words why a peer's certificate is refused, and what the operator can do.
//!
//! docs/MIGRATION.md lists the certificates that Java accepts and that are refused here.

use std::sync::Arc;

use rustls::{CertificateError, Error, OtherError};

/// The causes for which rustls has no error of its own.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "its key is too short or of an unsupported type: use RSA of 2048 to 8192 bits, ECDSA on \
         P-256 or P-384, or Ed25519"
    )]
    Key,
    #[error(
        "its chain has a signature with SHA-1 or MD5, which can be forged: have it signed again \
         with SHA-256"
    )]
    WeakHash,
    #[error(
        "its chain has an unsupported kind of signature, such as ECDSA with SHA-512 or on P-521: \
         have it signed again with SHA-256 or SHA-384 by a CA with an RSA, P-256 or P-384 key, or \
         add the certificate itself to the trust store"
    )]
    Algorithm,
    #[error(
        "its chain has an X.509 version 1 certificate below an intermediate CA: add that CA to \
         the trust store, or issue the certificate again as version 3"
    )]
    Version,
    #[error(
        "it is marked as a CA, and is not itself in the trust store: issue it again with \
         basicConstraints=CA:FALSE from a trusted CA"
    )]
    MarkedAsCa,
    #[error(
        "its chain has an unsupported critical extension, such as certificatePolicies: add the \
         certificate that has it to the trust store, or issue that one again without `critical`"
    )]
    CriticalExtension,
    #[error(
        "its CA's name constraints forbid its names, or restrict the subject, which is not \
         supported: issue it again with permitted names or from another CA"
    )]
    NameConstraints,
    #[error(
        "its chain has an issuer that may not sign it: issue it again from a CA with \
         basicConstraints=CA:TRUE and a sufficient pathlen"
    )]
    Issuer,
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        CertificateError::Other(OtherError(Arc::new(refusal))).into()
    }
}

impl Refusal {
    /// Returns the refusal for a signature algorithm that is not supported, given its encoded id.
    pub(crate) fn of_algorithm(id: &[u8]) -> Self {
        /// The OIDs of md5WithRSAEncryption, sha1WithRSAEncryption and ecdsa-with-SHA1, in DER.
        const WEAK: [&[u8]; 3] = [
            b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x04",
            b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x05",
            b"\x06\x07\x2a\x86\x48\xce\x3d\x04\x01",
        ];
        if WEAK.iter().any(|weak| id.starts_with(weak)) { Self::WeakHash } else { Self::Algorithm }
    }
}

/// Converts an error of webpki. The result also determines the alert that the peer receives.
#[expect(clippy::wildcard_enum_match_arm, reason = "a library's enum, which may grow")]
pub(crate) fn of_webpki(error: webpki::Error) -> Error {
    use webpki::Error as Pki;
    match error {
        Pki::UnknownIssuer => CertificateError::UnknownIssuer.into(),
        Pki::InvalidSignatureForPublicKey => CertificateError::BadSignature.into(),
        Pki::CertExpired { .. } | Pki::InvalidCertValidity => CertificateError::Expired.into(),
        Pki::CertNotValidYet { .. } => CertificateError::NotValidYet.into(),
        Pki::RequiredEkuNotFoundContext(_) | Pki::EmptyEkuExtension => {
            CertificateError::InvalidPurpose.into()
        }
        Pki::BadDer | Pki::BadDerTime | Pki::TrailingData(_) => {
            CertificateError::BadEncoding.into()
        }
        Pki::UnsupportedSignatureAlgorithmContext(context) => {
            Refusal::of_algorithm(&context.signature_algorithm_id).into()
        }
        Pki::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => Refusal::Algorithm.into(),
        Pki::UnsupportedCertVersion => Refusal::Version.into(),
        Pki::CaUsedAsEndEntity => Refusal::MarkedAsCa.into(),
        Pki::UnsupportedCriticalExtension => Refusal::CriticalExtension.into(),
        Pki::NameConstraintViolation => Refusal::NameConstraints.into(),
        Pki::EndEntityUsedAsCa | Pki::PathLenConstraintViolated => Refusal::Issuer.into(),
        other => CertificateError::Other(OtherError(Arc::new(other))).into(),
    }
}

/// Returns the cause of a refusal, and its remedy.
#[expect(clippy::wildcard_enum_match_arm, reason = "a library's enum, which may grow")]
pub(crate) fn explain(error: &CertificateError) -> String {
    let text = match error {
        CertificateError::UnknownIssuer => {
            "its CA is not in the trust store: add the CA there, or add the intermediate CAs to \
             the peer's key store"
        }
        CertificateError::BadSignature => {
            "its signature does not match, probably because it is from another CA with the same \
             name as a trusted one, or from a CA with an RSA key below 2048 bits: issue it again \
             from a trusted CA"
        }
        CertificateError::Expired => "it or an intermediate CA has expired: renew it",
        CertificateError::NotValidYet => {
            "it or an intermediate CA is not valid yet: check the clocks"
        }
        CertificateError::InvalidPurpose => {
            "the extended key usage in its chain forbids this use: issue it again with clientAuth \
             for a client, and with serverAuth too for a broker"
        }
        CertificateError::BadEncoding => "it is not well-formed X.509: issue it again",
        CertificateError::Other(OtherError(cause)) if cause.is::<Refusal>() => {
            return cause.to_string();
        }
        CertificateError::Other(OtherError(cause)) => {
            return format!("it breaks a rule of X.509 ({cause}): issue it again");
        }
        other => return other.to_string(),
    };
    text.to_owned()
}
