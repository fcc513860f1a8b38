//! The current TLS state of a listener. It is created at startup and replaced when the certificate
//! is reloaded.
//!
//! All shards share it. An existing connection keeps the state that it started with.

pub mod replacement;

use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use millrace_config::tls::{Store, StoreFileError, TlsConfig, TlsContext, TlsError};
use millrace_io::WallMs;
use millrace_replication::Principal;
use millrace_tls::{Certificate, Clock, Failure, Rules, Session};

/// The TLS state of one listener.
#[derive(Debug)]
pub struct ListenerTls {
    current: RwLock<TlsState>,
    clock: Clock,
}

/// The contents of a listener's keystore and truststore, for the stores that are files.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct StoreFiles {
    /// The contents of the file at `ssl.keystore.location`.
    pub keystore: Option<Vec<u8>>,
    /// The contents of the file at `ssl.truststore.location`.
    pub truststore: Option<Vec<u8>>,
}

impl StoreFiles {
    /// Collects the files of a listener through `read`. A separate key is appended to the keystore.
    pub fn read(
        config: &TlsConfig,
        read: impl Fn(&Path) -> Result<Vec<u8>, StoreFileError>,
    ) -> Result<Self, TlsError> {
        let mut keystore = config.keystore.path().map(&read).transpose()?;
        if let (Some(bytes), Some(path)) = (&mut keystore, &config.key_file)
            && str::from_utf8(bytes).is_ok_and(|pem| !pem.contains("PRIVATE KEY-----"))
        {
            bytes.push(b'\n');
            bytes.extend(read(path)?);
        }

        let truststore = config.truststore.as_ref().and_then(Store::path).map(read).transpose()?;
        Ok(Self { keystore, truststore })
    }
}

/// The TLS configuration with which new connections start.
pub struct TlsState {
    config: TlsConfig,
    files: StoreFiles,
    context: TlsContext,
    rules: Rules,
}

impl std::fmt::Debug for TlsState {
    /// Omits the private keys.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "TlsState({})", self.context.certificate.subject)
    }
}

/// The differences that are allowed between a certificate and its replacement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AllowedChanges {
    /// `ssl.allow.dn.changes`: the subject may differ.
    pub subject: bool,
    /// `ssl.allow.san.changes`: subject alternative names may be removed.
    pub names: bool,
}

impl ListenerTls {
    /// Sets up TLS from the settings. The error names the setting and the problem.
    pub fn new(config: TlsConfig, files: StoreFiles) -> Result<Self, TlsError> {
        let clock = Clock::default();
        let state = TlsState::new(config, files, &clock)?;
        Ok(Self { current: RwLock::new(state), clock })
    }

    fn current(&self) -> RwLockReadGuard<'_, TlsState> {
        self.current.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the certificate that is presented to clients.
    pub fn certificate(&self) -> Certificate {
        self.current().context.certificate.clone()
    }

    /// Returns when that certificate, or one that it depends on, expires.
    pub(crate) fn expiry(&self) -> WallMs {
        self.current().context.expiry
    }

    /// Creates the session of a newly accepted connection.
    pub fn session(&self, now: WallMs) -> Result<Session, Failure> {
        self.clock.set(now);
        self.current().context.acceptor.session()
    }

    /// Returns the connector for connections to other nodes.
    pub fn connector(&self, now: WallMs) -> millrace_tls::Connector {
        self.clock.set(now);
        self.current().context.connector.clone()
    }

    /// Returns the principal of a client's certificate, or the anonymous principal if the client
    /// presented none. Returns `None` if no mapping rule matches; the client must then be rejected.
    pub(crate) fn principal(&self, session: &Session) -> Option<Principal> {
        let Some(leaf) = session.peer_certificates().first() else {
            return Some(Principal::anonymous());
        };
        let subject = Certificate::read(leaf).ok()?.subject;
        self.current().rules.name(&subject).map(|name| Principal::user(&name))
    }

    /// The principal that the mapping rules give to this listener's own certificate.
    pub(crate) fn own_principal(&self) -> Option<Principal> {
        let state = self.current();
        state.rules.name(&state.context.certificate.subject).map(|name| Principal::user(&name))
    }

    /// Builds the replacement for the current state, or returns `None` if nothing changed. As in
    /// Kafka, clients that accepted the old certificate must be able to accept the new one.
    pub(crate) fn prepare_reload(
        &self,
        config: &TlsConfig,
        files: StoreFiles,
        allowed_changes: AllowedChanges,
    ) -> Result<Option<TlsState>, TlsError> {
        let current = self.current();
        if current.config == *config && current.files == files {
            return Ok(None);
        }

        let replacement = TlsState::new(config.clone(), files, &self.clock)?;
        let old = &current.context.certificate;
        let new = &replacement.context.certificate;
        if !allowed_changes.subject && old.subject != new.subject {
            return Err(TlsError::SubjectChanged {
                old: old.subject.clone(),
                new: new.subject.clone(),
            });
        }

        let lost = old.alternative_names.iter().find(|name| !new.alternative_names.contains(name));
        if !allowed_changes.names
            && let Some(lost) = lost
        {
            return Err(TlsError::NameLost(lost.clone()));
        }

        Ok(Some(replacement))
    }

    /// Returns the settings in use.
    pub fn config(&self) -> TlsConfig {
        self.current().config.clone()
    }

    /// Whether these are the contents of the files in use.
    pub fn has_files(&self, files: &StoreFiles) -> bool {
        self.current().files == *files
    }

    /// Returns a connector with the current stores that resumes none of the listener's sessions.
    pub fn isolated_connector(&self, now: WallMs) -> Result<millrace_tls::Connector, TlsError> {
        self.clock.set(now);
        Ok(self.copy_state()?.context.connector)
    }

    /// Builds the current state again. The lock is released first, because a shard may wait for it.
    fn copy_state(&self) -> Result<TlsState, TlsError> {
        let current = self.current();
        let config = current.config.clone();
        let files = current.files.clone();
        drop(current);

        TlsState::new(config, files, &self.clock)
    }

    /// Returns the current state, so that it can replace that of another listener.
    pub fn into_state(self) -> TlsState {
        self.current.into_inner().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes new connections use this state.
    pub fn replace(&self, replacement: TlsState) {
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = replacement;
    }
}

impl TlsState {
    fn new(config: TlsConfig, files: StoreFiles, clock: &Clock) -> Result<Self, TlsError> {
        let context =
            config.context(files.keystore.as_deref(), files.truststore.as_deref(), clock)?;
        Ok(Self { rules: config.rules(), config, files, context })
    }

    /// Builds a context that shares no sessions, because a resumed session verifies no certificate.
    fn isolated_context(&self, now: WallMs) -> Result<TlsContext, TlsError> {
        let StoreFiles { keystore, truststore } = &self.files;
        self.config.context(keystore.as_deref(), truststore.as_deref(), &Clock::at(now))
    }

    /// Returns the certificate that will be presented to clients.
    pub const fn certificate(&self) -> &Certificate {
        &self.context.certificate
    }
}

/// The TLS state of each listener, indexed by listener number.
pub type Listeners = Vec<Option<Arc<ListenerTls>>>;
