//! Fetches the JSON Web Key Sets (JWKS) that verify OAuth tokens. Each set has its own thread, so a
//! slow or unavailable provider cannot block a shard.
//!
//! A set is fetched at startup, after each refresh interval, and when a token matches no key. If a
//! fetch fails, the current keys are kept and the fetch is retried with exponential backoff.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::time::Duration;

use millrace_sasl::Secret;
use millrace_sasl::jwt::Keys;
use millrace_tls::keystore::{Passwords, read_trusted};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::config::{BrokerConfig, KeyPlace, KeySource};
use crate::logging::target;
use crate::token_keys::TokenKeys;
use millrace_client::SYSTEM_STORES;

/// The minimum time between fetches, so that forged tokens cannot flood the provider.
const REQUESTED_PAUSE: Duration = Duration::from_secs(5);
/// The timeout of one request to the provider.
const FETCH_MAX: Duration = Duration::from_secs(10);
/// The maximum size of a key set. A typical one has a few kilobytes.
const SET_BYTES_MAX: u64 = 1 << 20;
/// The maximum size of a truststore.
const STORE_BYTES_MAX: u64 = 16 << 20;

/// The keys of each listener that accepts tokens, by listener name.
pub(super) type Listeners = BTreeMap<String, Arc<TokenKeys>>;

/// Refreshes one key set after [`Keeper::begin`] is called.
pub(super) struct Keeper {
    fetcher: Fetcher,
    keys: Weak<TokenKeys>,
    requests: Receiver<()>,
    is_there: bool,
}

/// Fetches the keys of all listeners. A file without keys is an error. If a provider does not
/// respond, its tokens are rejected until it does.
pub(super) fn fetch_all(config: &BrokerConfig) -> Result<(Listeners, Vec<Keeper>), String> {
    let mut keepers = Vec::new();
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
        if let Some((_, keys)) = fetched.iter().find(|(other, _)| *other == source) {
            listeners.insert(name.clone(), Arc::clone(keys));
            continue;
        }
        let reported =
            |error| format!("listener {name}: cannot load the JWKS from {}: {error}", source.place);
        let fetcher = Fetcher::new(source).map_err(reported)?;
        let (first, is_there) = match fetcher.fetch() {
            Ok(keys) => (keys, true),
            Err(error) if matches!(source.place, KeyPlace::File(_)) => return Err(reported(error)),
            Err(error) => {
                tracing::warn!(target: target::SECURITY, "{}; OAUTHBEARER logins fail until the keys are fetched", reported(error));
                (Keys::default(), false)
            }
        };
        let (keys, requests) = TokenKeys::new(first);
        let keys = Arc::new(keys);
        keepers.push(Keeper { fetcher, keys: Arc::downgrade(&keys), requests, is_there });
        fetched.push((source, Arc::clone(&keys)));
        listeners.insert(name.clone(), keys);
    }
    Ok((listeners, keepers))
}

impl Keeper {
    /// Starts the refresh thread. Call this after the driver has started: an earlier thread would
    /// not have the stop signals blocked, so a stop signal would kill the whole process.
    #[expect(clippy::disallowed_methods, reason = "the JWKS is refreshed off the shards")]
    pub(super) fn begin(self) {
        std::thread::spawn(move || {
            self.fetcher.keep(&self.keys, &self.requests, self.is_there);
        });
    }
}

struct Fetcher {
    source: KeySource,
    agent: ureq::Agent,
}

impl Fetcher {
    fn new(source: &KeySource) -> Result<Self, String> {
        let is_https = matches!(&source.place, KeyPlace::Url(url) if url.starts_with("https:"));
        let mut config = ureq::Agent::config_builder()
            .timeout_global(Some(FETCH_MAX))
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
                return Err("no trusted CA certificate was found; set ssl.truststore.location in \
                            the options of the login module"
                    .to_owned());
            }
            let tls = TlsConfig::builder()
                .root_certs(RootCerts::Specific(Arc::new(trusted)))
                .unversioned_rustls_crypto_provider(millrace_tls::crypto_provider());
            config = config.tls_config(tls.build());
        }
        Ok(Self { source: source.clone(), agent: config.build().into() })
    }

    fn fetch(&self) -> Result<Keys, String> {
        let text = match &self.source.place {
            KeyPlace::File(path) => read(path, SET_BYTES_MAX)?,
            KeyPlace::Url(url) => {
                let mut response = self.agent.get(url).call().map_err(|error| error.to_string())?;
                let body = response.body_mut().with_config().limit(SET_BYTES_MAX);
                body.read_to_vec().map_err(|error| error.to_string())?
            }
        };
        Keys::parse(&text).map_err(str::to_owned)
    }

    /// Refreshes the keys until they are dropped.
    fn keep(&self, keys: &Weak<TokenKeys>, requests: &Receiver<()>, is_there: bool) {
        let refresh = Duration::from_millis(self.source.refresh_ms).max(REQUESTED_PAUSE);
        let retry_ms = self.source.retry_ms;
        let retry = |ms: u64| Duration::from_millis(ms.clamp(50, retry_ms.1.max(50)));
        let mut failed_ms = if is_there { None } else { Some(retry_ms.0) };
        loop {
            let pause = failed_ms.map_or(refresh, retry);
            match requests.recv_timeout(pause) {
                Ok(()) | Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            let fetched = self.fetch();
            let Some(keys) = keys.upgrade() else { return };
            let place = &self.source.place;
            match fetched {
                Ok(new) => {
                    if failed_ms.take().is_some() {
                        tracing::info!(target: target::SECURITY, "the JWKS at {place} is available again");
                    }
                    keys.replace(new);
                }
                Err(error) => {
                    if failed_ms.is_none() {
                        tracing::warn!(target: target::SECURITY, "cannot refresh the JWKS from {place}; keeping the current keys: {error}");
                    }
                    failed_ms =
                        Some(failed_ms.map_or(retry_ms.0, |ms| ms.max(1).saturating_mul(2)));
                }
            }
            drop(keys);
            if failed_ms.is_none() {
                pause_at_least(REQUESTED_PAUSE);
            }
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "this runs on the JWKS refresh thread")]
fn pause_at_least(pause: Duration) {
    std::thread::sleep(pause);
}

fn trusted(path: &Path, password: Option<&Secret>) -> Result<Vec<Certificate<'static>>, String> {
    let passwords = Passwords { store: password.map(Secret::reveal), key: None };
    let trusted = read_trusted(&read(path, STORE_BYTES_MAX)?, passwords)
        .map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(trusted.iter().map(|der| Certificate::from_der(der).to_owned()).collect())
}

fn read(path: &Path, bytes_max: u64) -> Result<Vec<u8>, String> {
    let reported = |error: std::io::Error| format!("{}: {error}", path.display());
    let length = std::fs::metadata(path).map_err(reported)?.len();
    if length > bytes_max {
        return Err(format!("{}: {length} bytes exceeds the limit of {bytes_max}", path.display()));
    }
    std::fs::read(path).map_err(reported)
}
