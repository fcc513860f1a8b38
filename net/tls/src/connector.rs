//! The client-side TLS configuration, used by command-line tools and for inter-broker connections.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, Error, SignatureScheme,
};

use crate::acceptor::{AcceptorError, Settings};
use crate::certificate::Certificate;
use crate::clock::Clock;
use crate::host::covers_dns_name;
use crate::keystore::KeyMaterial;
use crate::session::{Failure, Session};
use crate::verifier::{Role, Signatures, Truststore};

/// `ssl.endpoint.identification.algorithm`: whether the server's certificate must match its host
/// name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HostCheck {
    /// `https`: the certificate must match the host name.
    #[default]
    Https,
    /// The empty string: any certificate from a trusted issuer is accepted.
    Off,
}

/// Creates client sessions that share one configuration.
#[derive(Clone, Debug)]
pub struct Connector {
    config: Arc<ClientConfig>,
}

impl Connector {
    /// Creates a connector that trusts `trusted`, and presents `identity` if the server requests it.
    pub fn new(
        trusted: &[CertificateDer<'static>],
        identity: Option<&KeyMaterial>,
        host_check: HostCheck,
        settings: &Settings,
        clock: &Clock,
    ) -> Result<Self, AcceptorError> {
        let other = |error: Error| AcceptorError::Other(error.to_string());
        let provider = settings.provider();
        let verifier = ServerVerifier {
            truststore: Truststore::new(trusted, provider),
            host_check,
            signatures: Signatures(provider.signature_verification_algorithms),
        };

        let time = Arc::new(clock.clone());
        let builder = ClientConfig::builder_with_details(Arc::clone(provider), time)
            .with_protocol_versions(settings.versions())
            .map_err(other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match identity {
            None => builder.with_no_client_auth(),
            Some(identity) => {
                let key = provider.key_provider.load_private_key(identity.key.clone_key());
                let certified_key = CertifiedKey::new(identity.chain.clone(), key.map_err(other)?);
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key)))
            }
        };

        // `records.rs` needs the traffic keys, because it encrypts records itself.
        config.enable_secret_extraction = true;
        Ok(Self { config: Arc::new(config) })
    }

    /// Creates a rustls client connection to `host`, for use with blocking I/O.
    pub fn connect(&self, host: &str) -> Result<ClientConnection, Error> {
        ClientConnection::new(Arc::clone(&self.config), server_name(host)?)
    }

    /// Creates a client session to `host`, for use with a channel.
    pub fn session(&self, host: &str) -> Result<Session, Failure> {
        Session::dial(Arc::clone(&self.config), server_name(host).map_err(Failure)?)
    }
}

fn server_name(host: &str) -> Result<ServerName<'static>, Error> {
    ServerName::try_from(host.to_owned())
        .map_err(|_| Error::General(format!("'{host}' is not a valid server name")))
}

#[derive(Debug)]
struct ServerVerifier {
    truststore: Truststore,
    host_check: HostCheck,
    signatures: Signatures,
}

impl ServerVerifier {
    /// Checks a DNS name as Java does. An IP address must be an alternative name, or the CN of a
    /// certificate that has no alternative names for hosts.
    fn check_host(&self, der: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), Error> {
        if self.host_check == HostCheck::Off {
            return Ok(());
        }

        let certificate = Certificate::read(der).map_err(|_| CertificateError::BadEncoding)?;
        if let ServerName::DnsName(name) = host
            && covers_dns_name(&certificate, name.as_ref())
        {
            return Ok(());
        }

        let is_host = |name: &String| name.starts_with("DNS:") || name.starts_with("IP:");
        if certificate.alternative_names.iter().any(is_host) {
            return verify_server_name(&ParsedCertificate::try_from(der)?, host);
        }

        let common_name = certificate.common_name.as_deref();
        if common_name.is_some_and(|name| name.eq_ignore_ascii_case(&host.to_str())) {
            return Ok(());
        }
        Err(CertificateError::NotValidForName.into())
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.truststore.verify(end_entity, intermediates, Role::Server, now)?;
        self.check_host(end_entity, server_name)?;
        Ok(ServerCertVerified::assertion())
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
