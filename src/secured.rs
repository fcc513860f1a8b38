//! What a listener's TLS is at the moment: made at the start, replaced when its certificate is.
//!
//! All shards share it. A connection keeps what it began with.

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use millrace_io::WallMs;
use millrace_replication::Principal;
use millrace_tls::{Certificate, Clock, Failure, Rules, Session};

use crate::config::tls::{Ends, TlsConfig};

/// One listener's TLS.
#[derive(Debug)]
pub struct ListenerTls {
    current: RwLock<Made>,
    clock: Clock,
}

/// What the files of a listener's stores hold, where they are files.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Files {
    /// That of `ssl.keystore.location`.
    pub keystore: Option<Vec<u8>>,
    /// That of `ssl.truststore.location`.
    pub truststore: Option<Vec<u8>>,
}

/// With what connections begin.
pub struct Made {
    config: TlsConfig,
    files: Files,
    ends: Ends,
    rules: Rules,
}

impl std::fmt::Debug for Made {
    /// Without the keys.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Made({})", self.ends.shown.subject)
    }
}

/// What may differ between a certificate and the one that takes its place.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MayDiffer {
    /// `ssl.allow.dn.changes`: the subject.
    pub subject: bool,
    /// `ssl.allow.san.changes`: names may be missing that clients may connect by.
    pub names: bool,
}

impl ListenerTls {
    /// TLS of these settings. The error names the setting and what is wrong with it.
    pub fn new(config: TlsConfig, files: Files) -> Result<Self, String> {
        let clock = Clock::default();
        let current = RwLock::new(Made::new(config, files, &clock)?);
        Ok(Self { current, clock })
    }

    fn current(&self) -> RwLockReadGuard<'_, Made> {
        self.current.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The certificate that clients are shown.
    pub fn shown(&self) -> Certificate {
        self.current().ends.shown.clone()
    }

    /// The session of a connection that begins now.
    pub fn session(&self, now: WallMs) -> Result<Session, Failure> {
        self.clock.set(now);
        self.current().ends.acceptor.session()
    }

    /// The session of a connection to another node, before its first byte.
    pub fn dial(&self, now: WallMs, host: &str) -> Result<Session, Failure> {
        self.connector(now).session(host)
    }

    /// What makes such connections.
    pub fn connector(&self, now: WallMs) -> millrace_tls::Connector {
        self.clock.set(now);
        self.current().ends.connector.clone()
    }

    /// Who a client is that has shown its certificate, or nobody known if it has none. None if the rules give
    /// it no name: it is not let in.
    pub fn principal(&self, session: &Session) -> Option<Principal> {
        let Some(own) = session.peer_certificates().first() else {
            return Some(Principal::anonymous());
        };
        let subject = Certificate::read(own).ok()?.subject;
        self.current().rules.name(&subject).map(|name| Principal::user(&name))
    }

    /// The principal that the mapping rules give to this listener's own certificate.
    pub fn own_principal(&self) -> Option<Principal> {
        let made = self.current();
        made.rules.name(&made.ends.shown.subject).map(|name| Principal::user(&name))
    }

    /// What is to take the place of what is there; none if that is the same. Clients that knew the old
    /// certificate must know the new one, as Kafka has it.
    pub fn renewed(
        &self,
        config: &TlsConfig,
        files: Files,
        may: MayDiffer,
    ) -> Result<Option<Made>, String> {
        let before = self.current();
        if before.config == *config && before.files == files {
            return Ok(None);
        }
        let made = Made::new(config.clone(), files, &self.clock)?;
        if before.ends.shown.subject != made.ends.shown.subject && !may.subject {
            return Err(format!(
                "the certificate of {} cannot replace that of {}: ssl.allow.dn.changes is false",
                made.ends.shown.subject, before.ends.shown.subject
            ));
        }
        let names = &made.ends.shown.alternative_names;
        let lost = before.ends.shown.alternative_names.iter().find(|name| !names.contains(name));
        match lost.filter(|_| !may.names) {
            Some(lost) => Err(format!(
                "{lost} is not among the names of the new certificate: ssl.allow.san.changes is false"
            )),
            None => Ok(Some(made)),
        }
    }

    /// New connections begin with this.
    pub fn replace(&self, made: Made) {
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = made;
    }
}

impl Made {
    fn new(config: TlsConfig, files: Files, clock: &Clock) -> Result<Self, String> {
        let (keystore, truststore) = (files.keystore.as_deref(), files.truststore.as_deref());
        let ends = config.ends(keystore, truststore, clock)?;
        Ok(Self { rules: config.rules(), config, files, ends })
    }

    /// The certificate that clients will be shown.
    pub const fn shown(&self) -> &Certificate {
        &self.ends.shown
    }
}

/// What secures each listener, in the order of their numbers.
pub type Listeners = Vec<Option<Arc<ListenerTls>>>;
