//! Fetches the JSON Web Key Sets (JWKS) that verify OAuth tokens. Each set has its own thread, so a
//! slow or unavailable provider cannot block a shard.
//!
//! A set is fetched at startup, after each refresh interval, and when a token matches no key. If a
//! fetch fails, the current keys are kept and the fetch is retried with exponential backoff.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::time::Duration;

use millrace_config::{BrokerConfig, KeyLocation, KeySource};
use millrace_logging::target;
use millrace_sasl::Secret;
use millrace_sasl::jwt::{KeySetError, Keys};
use millrace_shard::token_keys::TokenKeys;
use millrace_tls::keystore::{KeystoreError, Passwords, SYSTEM_STORES, read_trusted};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// The minimum time between fetches, so that forged tokens cannot flood the provider.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// The shortest wait after a failed fetch, whatever the settings are.
const BACKOFF_MS_MIN: u64 = 50;
/// The timeout of one request to the provider.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a key set. A typical one has a few kilobytes.
const SET_BYTES_MAX: u64 = 1 << 20;
/// The maximum size of a truststore.
const STORE_BYTES_MAX: u64 = 16 << 20;

/// The keys of each listener that accepts tokens, by listener name.
pub(super) type Listeners = BTreeMap<String, Arc<TokenKeys>>;

/// The key set of a listener cannot be loaded at startup.
#[derive(Debug, thiserror::Error)]
#[error("listener {listener}: cannot load the JWKS from {location}: {error}")]
pub struct JwksError {
    listener: String,
    location: KeyLocation,
    error: Box<FetchError>,
}

impl JwksError {
    fn new(listener: &str, source: &KeySource, error: FetchError) -> Self {
        Self {
            listener: listener.to_owned(),
            location: source.location.clone(),
            error: Box::new(error),
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("{path}: {error}")]
    Unreadable { path: PathBuf, error: std::io::Error },
    #[error("{path}: {length} bytes exceeds the limit of {bytes_max}")]
    TooLarge { path: PathBuf, length: u64, bytes_max: u64 },
    #[error("{path}: {error}")]
    Truststore { path: PathBuf, error: KeystoreError },
    #[error(
        "no trusted CA certificate was found; set ssl.truststore.location in \
         the options of the login module"
    )]
    NoTrustedCa,
    #[error(transparent)]
    Http(#[from] ureq::Error),
    #[error("{0}")]
    InvalidKeySet(KeySetError),
}

/// Refreshes one key set after [`Refresher::start`] is called.
pub(super) struct Refresher {
    fetcher: Fetcher,
    keys: Weak<TokenKeys>,
    requests: Receiver<()>,
    has_keys: bool,
}

/// Fetches the keys of all listeners. A file without keys is an error. If a provider does not
/// respond, its tokens are rejected until it does.
pub(super) fn fetch_all(config: &BrokerConfig) -> Result<(Listeners, Vec<Refresher>), JwksError> {
    let mut refreshers = Vec::new();
    let mut listeners = Listeners::new();
    let mut fetched: Vec<(&KeySource, Arc<TokenKeys>)> = Vec::new();

    for (name, security) in &config.listeners.security {
        let bearer = security.sasl.as_ref().and_then(|sasl| sasl.bearer.as_ref());
        let Some(bearer) = bearer else { continue };
        let Some(source) = &bearer.keys else {
            tracing::warn!(
                target: target::SECURITY,
                "listener {name} accepts unsigned tokens, so a client can claim any identity"
            );
            continue;
        };

        // Listeners with the same source share one key set and one thread.
        if let Some((_, keys)) = fetched.iter().find(|(other, _)| *other == source) {
            listeners.insert(name.clone(), Arc::clone(keys));
            continue;
        }

        let with_context = |error| JwksError::new(name, source, error);
        let fetcher = Fetcher::new(source).map_err(with_context)?;
        let (initial_keys, has_keys) = match fetcher.fetch() {
            Ok(keys) => (keys, true),
            Err(error) if matches!(source.location, KeyLocation::File(_)) => {
                return Err(with_context(error));
            }
            Err(error) => {
                tracing::warn!(target: target::SECURITY, "{}; OAUTHBEARER logins fail until the keys are fetched", with_context(error));
                (Keys::default(), false)
            }
        };

        let (keys, requests) = TokenKeys::new(initial_keys);
        let keys = Arc::new(keys);
        refreshers.push(Refresher { fetcher, keys: Arc::downgrade(&keys), requests, has_keys });
        fetched.push((source, Arc::clone(&keys)));
        listeners.insert(name.clone(), keys);
    }
    Ok((listeners, refreshers))
}

/// Fails where [`fetch_all`] would, but contacts no provider.
pub(super) fn check_files(config: &BrokerConfig) -> Result<(), JwksError> {
    for (name, security) in &config.listeners.security {
        let source = security.sasl.as_ref().and_then(|sasl| sasl.bearer.as_ref()?.keys.as_ref());
        let Some(source) = source else { continue };

        let with_context = |error| JwksError::new(name, source, error);
        let fetcher = Fetcher::new(source).map_err(with_context)?;
        if matches!(source.location, KeyLocation::File(_)) {
            fetcher.fetch().map_err(with_context)?;
        }
    }
    Ok(())
}

impl Refresher {
    /// Starts the refresh thread. Call this after the driver has started: an earlier thread would
    /// not have the stop signals blocked, so a stop signal would kill the whole process.
    #[expect(clippy::disallowed_methods, reason = "the JWKS is refreshed off the shards")]
    pub(super) fn start(self) {
        std::thread::spawn(move || {
            self.fetcher.refresh_until_dropped(&self.keys, &self.requests, self.has_keys);
        });
    }
}

struct Fetcher {
    source: KeySource,
    agent: ureq::Agent,
}

impl Fetcher {
    fn new(source: &KeySource) -> Result<Self, FetchError> {
        let is_https =
            matches!(&source.location, KeyLocation::Url(url) if url.starts_with("https:"));
        let mut config = ureq::Agent::config_builder()
            .timeout_global(Some(FETCH_TIMEOUT))
            .https_only(is_https)
            .proxy(None)
            .user_agent("millrace");

        if is_https {
            let trusted = match &source.truststore {
                Some((path, password)) => trusted(path, password.as_ref())?,
                None => {
                    let system = SYSTEM_STORES.iter().map(Path::new).find(|path| path.exists());
                    system.map(|path| trusted(path, None)).transpose()?.unwrap_or_default()
                }
            };
            if trusted.is_empty() {
                return Err(FetchError::NoTrustedCa);
            }

            let tls = TlsConfig::builder()
                .root_certs(RootCerts::Specific(Arc::new(trusted)))
                .unversioned_rustls_crypto_provider(millrace_tls::crypto_provider());
            config = config.tls_config(tls.build());
        }

        Ok(Self { source: source.clone(), agent: config.build().into() })
    }

    fn fetch(&self) -> Result<Keys, FetchError> {
        let text = match &self.source.location {
            KeyLocation::File(path) => read(path, SET_BYTES_MAX)?,
            KeyLocation::Url(url) => {
                let mut response = self.agent.get(url).call()?;
                let body = response.body_mut().with_config().limit(SET_BYTES_MAX);
                body.read_to_vec()?
            }
        };
        Keys::parse(&text).map_err(FetchError::InvalidKeySet)
    }

    /// Refreshes the keys until they are dropped.
    fn refresh_until_dropped(
        &self,
        keys: &Weak<TokenKeys>,
        requests: &Receiver<()>,
        has_keys: bool,
    ) {
        let refresh = Duration::from_millis(self.source.refresh_ms).max(FETCH_INTERVAL_MIN);
        let backoff_ms_max = self.source.backoff_ms_max.max(BACKOFF_MS_MIN);
        // There is a backoff only while the last fetch has failed.
        let mut backoff_ms = if has_keys { None } else { Some(self.source.backoff_ms) };

        loop {
            let pause = match backoff_ms {
                Some(ms) => Duration::from_millis(ms.clamp(BACKOFF_MS_MIN, backoff_ms_max)),
                None => refresh,
            };
            match requests.recv_timeout(pause) {
                Ok(()) | Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }

            let fetched = self.fetch();
            // The broker may have stopped during the fetch.
            let Some(keys) = keys.upgrade() else { return };
            let location = &self.source.location;
            match fetched {
                Ok(new_keys) => {
                    if backoff_ms.take().is_some() {
                        tracing::info!(target: target::SECURITY, "the JWKS at {location} is available again");
                    }
                    keys.replace(new_keys);
                }
                Err(error) => {
                    if backoff_ms.is_none() {
                        tracing::warn!(target: target::SECURITY, "cannot refresh the JWKS from {location}; keeping the current keys: {error}");
                    }
                    let doubled = backoff_ms.map(|ms| ms.max(1).saturating_mul(2));
                    backoff_ms = Some(doubled.unwrap_or(self.source.backoff_ms));
                }
            }

            // The pause must not keep the keys alive after the broker has stopped.
            drop(keys);
            if backoff_ms.is_none() {
                pause_at_least(FETCH_INTERVAL_MIN);
            }
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "this runs on the JWKS refresh thread")]
fn pause_at_least(pause: Duration) {
    std::thread::sleep(pause);
}

fn trusted(
    path: &Path,
    password: Option<&Secret>,
) -> Result<Vec<Certificate<'static>>, FetchError> {
    let passwords = Passwords { store: password.map(Secret::reveal), key: None };
    let trusted = read_trusted(&read(path, STORE_BYTES_MAX)?, passwords)
        .map_err(|error| FetchError::Truststore { path: path.to_owned(), error })?;
    Ok(trusted.iter().map(|der| Certificate::from_der(der).to_owned()).collect())
}

fn read(path: &Path, bytes_max: u64) -> Result<Vec<u8>, FetchError> {
    let unreadable = |error| FetchError::Unreadable { path: path.to_owned(), error };
    let length = std::fs::metadata(path).map_err(unreadable)?.len();
    if length > bytes_max {
        return Err(FetchError::TooLarge { path: path.to_owned(), length, bytes_max });
    }
    std::fs::read(path).map_err(unreadable)
}
