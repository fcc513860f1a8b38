//! Reloads TLS certificates at run time, on request or when a file changes.
//!
//! ```text
//! AlterConfigs of ssl.* ─▶ read files ─▶ build off-thread ─▶ valid: install, call the controller
//!                                                         └▶ invalid: reject, change nothing
//! every 10 s on shard 0 ─▶ read files ─▶ build off-thread ─▶ valid: install; invalid: log
//! ```
//!
//! Operators' scripts call `kafka-configs.sh` even when only the file's contents have changed and
//! its path has not. Source: KIP-226.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use millrace_io::slab::Key;
use millrace_io::{Completion, Computed, Op, Token, Work};
use millrace_text::format_timestamp;
use tracing::{info, warn};

use crate::config::tls::TlsConfig;
use crate::config::{ListenerSecurity, PeerConfig, View, topic_config};
use crate::logging::target;
use crate::secured::{Files, ListenerTls, Made, MayDiffer};
use crate::setup::Setup;
use crate::shard::context::{CERTIFICATES_OWNER, Context, MessageBatch};
use crate::shard::network::{Network, NetworkEvent, Timer};

/// The interval between checks of the certificate files, in ms.
const LOOK_MS: u64 = 10_000;
/// The size limit of a keystore, in bytes. Keystores are small, so a larger file is not one.
const STORE_BYTES_MAX: u32 = 16 << 20;

/// The desired TLS configuration of one listener.
pub(crate) struct Wanted {
    listener: String,
    secured: Arc<ListenerTls>,
    config: TlsConfig,
    may: MayDiffer,
}

/// The AlterConfigs request that waits for a reload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requested {
    pub request: Key,
    /// True if the certificates are only validated and not installed.
    pub is_dry_run: bool,
}

/// The contents or the read error of each file, by path.
type Read = BTreeMap<PathBuf, Result<Vec<u8>, String>>;
/// The TLS configuration built for each listener, or `None` if it is unchanged.
type Outcome = Vec<(Arc<ListenerTls>, String, Result<Option<Made>, String>)>;

/// A reload in progress. `requested` is `None` for a periodic check.
pub(super) enum Renewal {
    /// The file `path` is being read.
    Reading {
        requested: Option<Requested>,
        wanted: Vec<Wanted>,
        path: PathBuf,
        unread: Vec<PathBuf>,
        read: Read,
    },
    /// All files have been read, and the configurations are being built.
    Making { requested: Option<Requested> },
}

/// Returns the desired TLS configuration of all listeners, or why the settings are invalid.
pub(crate) fn wanted(setup: &Setup, view: &View<'_>) -> Result<Vec<Wanted>, String> {
    let mut wanted = Vec::new();
    for (listener, secured) in setup.listeners.iter().zip(&setup.secured) {
        let Some(secured) = secured else { continue };
        let is_seen = |other: &Wanted| Arc::ptr_eq(&other.secured, secured);
        if wanted.iter().any(is_seen) {
            continue;
        }
        let name = &listener.name;
        let security = ListenerSecurity::resolve(view, name, listener.security.protocol);
        let config = security.map_err(|error| error.to_string())?.tls;
        let config = config.ok_or_else(|| format!("listener {name} cannot disable TLS"))?;
        let is_on = |name| view.at_listener(&listener.name, name).is_some_and(|it| it == "true");
        let may = MayDiffer {
            subject: is_on("ssl.allow.dn.changes"),
            names: is_on("ssl.allow.san.changes"),
        };
        wanted.push(Wanted { listener: name.clone(), secured: Arc::clone(secured), config, may });
    }
    if let (Some(secured), Some(membership)) = (&setup.secured_controllers, setup.membership()) {
        let PeerConfig { listener, protocol, .. } = &membership.to_controllers;
        let config = TlsConfig::resolve(view, listener, *protocol);
        let config = config.map_err(|error| error.to_string())?;
        // This certificate is only used for outgoing connections, so its names may change.
        let may = MayDiffer { subject: true, names: true };
        let (listener, secured) = (listener.clone(), Arc::clone(secured));
        wanted.push(Wanted { listener, secured, config, may });
    }
    Ok(wanted)
}

impl Network {
    /// Starts the periodic check of the certificate files (shard 0 only).
    pub(crate) fn watch_certificates(&mut self, cx: &mut Context) {
        let controllers = cx.setup.secured_controllers.is_some();
        if controllers || cx.setup.secured.iter().any(Option::is_some) {
            self.on_certificates_due(cx);
        }
    }

    pub(super) fn on_certificates_due(&mut self, cx: &mut Context) {
        self.deadlines.add(cx.now.mono.plus_ms(LOOK_MS), Timer::Certificates);
        match wanted(&cx.setup, &topic_config::view(&cx.setup, &cx.image)) {
            Ok(wanted) => self.renew(cx, None, wanted),
            Err(why) => self.report_kept(why),
        }
    }

    /// Starts a reload. The new configurations are installed only if all of them are valid.
    pub(crate) fn renew(
        &mut self,
        cx: &mut Context,
        requested: Option<Requested>,
        wanted: Vec<Wanted>,
    ) {
        let mut unread: Vec<PathBuf> =
            wanted.iter().flat_map(|it| it.config.paths()).map(PathBuf::from).collect();
        unread.sort();
        unread.dedup();
        self.read_or_make(cx, requested, wanted, (unread, Read::new()));
    }

    /// Issues the reload's next operation: reading one file or, after the last, building the
    /// result.
    fn read_or_make(
        &mut self,
        cx: &mut Context,
        requested: Option<Requested>,
        wanted: Vec<Wanted>,
        (mut unread, read): (Vec<PathBuf>, Read),
    ) {
        let mut name = |renewal| {
            let key = self.renewals.insert(renewal);
            Token { owner: CERTIFICATES_OWNER, seq: key.slot }
        };
        cx.ops.push(match unread.pop() {
            Some(path) => {
                let reading = path.clone();
                let token =
                    name(Renewal::Reading { requested, wanted, path: reading, unread, read });
                Op::ReadWhole { token, path, length_max: STORE_BYTES_MAX }
            }
            None => {
                let token = name(Renewal::Making { requested });
                Op::ComputeAside { token, work: Work::new((wanted, read), make) }
            }
        });
    }

    pub(crate) fn on_certificates_completion(
        &mut self,
        cx: &mut Context,
        token: Token,
        completion: Completion<MessageBatch>,
    ) {
        let key = self.renewals.key_at(token.seq);
        match (key.and_then(|key| self.renewals.remove(key)), completion) {
            (
                Some(Renewal::Reading { requested, wanted, path, unread, mut read }),
                Completion::Read { result, .. },
            ) => {
                let bytes = result.map(|bytes| bytes.to_vec());
                let bytes = bytes.map_err(|error| format!("{}: {error}", path.display()));
                read.insert(path, bytes);
                self.read_or_make(cx, requested, wanted, (unread, read));
            }
            (Some(Renewal::Making { requested }), Completion::Computed { result, .. }) => {
                self.take_renewed(requested, result.ok().and_then(Computed::take::<Outcome>));
            }
            (_, completion) => unreachable!("no reload is waiting for {completion:?}"),
        }
    }

    fn take_renewed(&mut self, requested: Option<Requested>, made: Option<Outcome>) {
        let mut good = Vec::new();
        let mut bad = made.is_none().then(|| "the background task failed".to_owned());
        for (secured, listener, result) in made.into_iter().flatten() {
            match result {
                Ok(None) => {}
                Ok(Some(made)) => good.push((secured, listener, made)),
                Err(why) => bad = Some(format!("listener {listener}: {why}")),
            }
        }
        let is_taken = bad.is_none() && requested.is_none_or(|it| !it.is_dry_run);
        if is_taken {
            for (secured, listener, made) in good {
                let shown = made.shown();
                let until = format_timestamp(shown.not_after.0);
                info!(
                    target: target::SECURITY,
                    "listener {listener}: loaded the certificate of {} for new connections, \
                     valid until {until}",
                    shown.subject
                );
                secured.replace(made);
            }
            self.logged_reload_error = None;
        }
        match (requested, bad) {
            (Some(requested), bad) => {
                self.events.push_back(NetworkEvent::Renewed(requested.request, bad));
            }
            (None, Some(why)) => self.report_kept(why),
            (None, None) => {}
        }
    }

    /// Logs a failed reload, after which the old certificate stays in use. A repeated error is
    /// logged only once.
    fn report_kept(&mut self, why: String) {
        if self.logged_reload_error.as_ref() != Some(&why) {
            warn!(
                target: target::SECURITY,
                "cannot reload a certificate; keeping the current one: {why}"
            );
            self.logged_reload_error = Some(why);
        }
    }
}

/// Builds the TLS configurations from the file contents.
fn make((wanted, read): (Vec<Wanted>, Read)) -> Outcome {
    wanted
        .into_iter()
        .map(|Wanted { listener, secured, config, may }| {
            let files = Files::read(&config, |path| read[path].clone());
            let made = files.and_then(|files| secured.renewed(&config, files, may));
            (secured, listener, made)
        })
        .collect()
}
