//! Reads the listeners' keystores and truststores before any address is bound. A listener whose TLS
//! cannot be set up as configured is never opened.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use millrace_config::BrokerConfig;
use millrace_config::tls::{StoreFileError, TlsConfig, TlsError};
use millrace_io::WallMs;
use millrace_logging::target;
use millrace_shard::listener_tls::{ListenerTls, StoreFiles};
use millrace_tls::Certificate;

/// A certificate that expires within this many days causes a warning.
const EXPIRES_DAYS: i64 = 30;
const DAY_MS: i64 = 86_400_000;
/// Keystores are small, so a larger file must be something else.
const STORE_BYTES_MAX: u64 = 16 << 20;

/// The TLS state of each listener that uses TLS, by name. It includes the listener of remote
/// controllers.
pub(super) type Listeners = BTreeMap<String, Arc<ListenerTls>>;

/// The TLS of a listener cannot be set up.
#[derive(Debug, thiserror::Error)]
#[error("listener {listener}: {problem}")]
pub struct ListenerTlsError {
    listener: String,
    problem: Box<TlsError>,
}

/// Returns the name and the settings of each listener that this node serves or dials with TLS.
pub(super) fn configured(config: &BrokerConfig) -> impl Iterator<Item = (&String, &TlsConfig)> {
    let listeners = config.listeners.security.iter();
    let listeners = listeners.map(|(name, security)| (name, security.tls.as_ref()));
    let controllers = config
        .membership
        .as_ref()
        .filter(|member| member.is_broker_only())
        .map(|member| &member.to_controllers);
    let controllers = controllers.map(|peer| (&peer.listener, peer.tls.as_ref()));

    listeners.chain(controllers).filter_map(|(name, tls)| Some((name, tls?)))
}

/// Sets up TLS for the listeners.
pub(super) fn open_all(config: &BrokerConfig, now: WallMs) -> Result<Listeners, ListenerTlsError> {
    let mut tls_by_name = BTreeMap::new();
    for (name, tls) in configured(config) {
        let state = open(name, tls)?;

        let obsolete = tls.obsolete_protocols().join(", ");
        if !obsolete.is_empty() {
            tracing::warn!(
                target: target::SECURITY,
                "listener {name}: ssl.enabled.protocols lists {obsolete}, which will not be \
                 used; only TLSv1.2 and TLSv1.3 are supported"
            );
        }
        warn_about_validity(name, &state.certificate(), now);

        tls_by_name.insert(name.clone(), Arc::new(state));
    }
    Ok(tls_by_name)
}

/// Warns if a listener's certificate is not valid, or expires soon.
fn warn_about_validity(listener: &str, certificate: &Certificate, now: WallMs) {
    let subject = &certificate.subject;
    if now > certificate.not_after {
        tracing::warn!(
            target: target::SECURITY,
            "listener {listener}: the certificate of {subject} has expired; clients will refuse it"
        );
    } else if now.0 > certificate.not_after.0 - EXPIRES_DAYS * DAY_MS {
        let days = (certificate.not_after.0 - now.0) / DAY_MS;
        tracing::warn!(
            target: target::SECURITY,
            "listener {listener}: the certificate of {subject} expires in {days} days"
        );
    } else if now < certificate.not_before {
        tracing::warn!(
            target: target::SECURITY,
            "listener {listener}: the certificate of {subject} is not valid yet; is the clock right?"
        );
    }
}

/// Reads the keystore and the truststore of one listener.
pub(crate) fn open(name: &str, tls: &TlsConfig) -> Result<ListenerTls, ListenerTlsError> {
    StoreFiles::read(tls, read).and_then(|files| ListenerTls::new(tls.clone(), files)).map_err(
        |problem| ListenerTlsError { listener: name.to_owned(), problem: Box::new(problem) },
    )
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>, StoreFileError> {
    let with_path = |error| StoreFileError::Load(path.to_owned(), error);
    let length = std::fs::metadata(path).map_err(with_path)?.len();
    if length > STORE_BYTES_MAX {
        return Err(StoreFileError::TooLarge(path.to_owned(), length));
    }
    std::fs::read(path).map_err(with_path)
}

/// Determines [`millrace_shard::setup::SecurityConfig::kernel_tls_bytes`] and logs whether kernel TLS is used.
pub(super) fn kernel_tls_bytes(config: &BrokerConfig, tls_by_name: &Listeners) -> Option<u32> {
    /// A shorter response is cheaper to encrypt in user space as one TLS record.
    const BYTES: u32 = 64 << 10;
    if tls_by_name.is_empty() || !config.wants_kernel_tls {
        return None;
    }

    let probed = millrace_uring::sys::probe_kernel_tls();
    let outcome = match probed {
        Ok(()) => "the kernel encrypts large fetches",
        Err(_) => {
            "the broker encrypts all fetches because kernel TLS (module `tls`) is unavailable"
        }
    };

    tracing::info!(target: target::SECURITY, "TLS: {outcome}");
    probed.ok().map(|()| BYTES)
}
