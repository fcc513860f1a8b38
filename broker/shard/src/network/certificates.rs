//! Reloads TLS certificates at run time, on request or when a file changes.
//!
//! ```text
//! AlterConfigs of ssl.* ─▶ read files ─▶ build off-thread ─▶ valid: install, call the controller
//!                                                         └▶ invalid: reject, change nothing
//! every 10 s on shard 0 ─▶ read files ─▶ build off-thread ─▶ valid: install; invalid: log
//! ```
//!
//! New stores are valid only if the other nodes would accept them (`listener_tls/replacement.rs`).
//!
//! Operators' scripts call `kafka-configs.sh` even when only the file's contents have changed and
//! its path has not. Source: KIP-226.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use millrace_collections::SharedSort as _;
use millrace_config::tls::{StoreFileError, TlsConfig};
use millrace_config::{ConfigError, ListenerSecurity, PeerConfig, View, setting};
use millrace_io::slab::Key;
use millrace_io::{Completion, Computed, IoError, Op, Token, Work};
use millrace_logging::target;
use millrace_text::format_timestamp;
use tracing::{info, warn};

use crate::context::{Context, MessageBatch, Phase, TokenOwner};
use crate::listener_tls::replacement::{NodeUse, ReplacementError, ReplacementRules};
use crate::listener_tls::{AllowedChanges, ListenerTls, StoreFiles, TlsState};
use crate::network::{Network, NetworkEvent, Timer};
use crate::settings::topic_config;
use crate::setup::Setup;

/// The interval between checks of the certificate files, in ms.
const CHECK_INTERVAL_MS: u64 = 10_000;
/// The size limit of a keystore, in bytes. Keystores are small, so a larger file is not one.
const STORE_BYTES_MAX: u32 = 16 << 20;

/// The desired TLS configuration of one listener.
pub(crate) struct DesiredTls {
    listener: String,
    tls: Arc<ListenerTls>,
    config: TlsConfig,
    allowed_changes: AllowedChanges,
    /// See [`ReplacementRules::is_established`].
    is_established: bool,
}

/// The AlterConfigs request that waits for a reload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReloadRequest {
    pub request: Key,
    /// True if the certificates are only validated and not installed.
    pub is_dry_run: bool,
}

/// The contents or the read error of each file, by path.
type FileContents = BTreeMap<PathBuf, Result<Vec<u8>, IoError>>;

/// The result of a reload for one listener.
struct Reloaded {
    listener: String,
    tls: Arc<ListenerTls>,
    /// The new TLS configuration, or `None` if it is unchanged.
    result: Result<Option<TlsState>, ReplacementError>,
}

/// The listeners of a reload, and their files.
pub(super) struct ReloadInput {
    desired: Vec<(DesiredTls, ReplacementRules)>,
    /// Whether another reload follows, so that this one may apply only a part of a change.
    is_periodic: bool,
    unread: Vec<PathBuf>,
    contents: FileContents,
}

/// Why the TLS settings cannot be applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsSettingsError {
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    #[error("listener {0} cannot disable TLS")]
    Disabled(String),
}

/// A reload in progress. `requested` is `None` for a periodic check.
pub(super) enum Reload {
    /// The file `path` is being read.
    Reading { requested: Option<ReloadRequest>, input: ReloadInput, path: PathBuf },
    /// All files have been read, and the configurations are being built.
    Building { requested: Option<ReloadRequest> },
}

/// Returns the desired TLS configuration of all listeners, or why the settings are invalid.
pub(crate) fn desired_tls(
    setup: &Setup,
    view: &View<'_>,
) -> Result<Vec<DesiredTls>, TlsSettingsError> {
    let mut desired = Vec::new();
    for (listener, tls) in setup.listeners.iter().zip(&setup.shared.tls) {
        let Some(tls) = tls else { continue };
        // Per-shard listeners share the TLS state of their listener.
        let is_seen = |other: &DesiredTls| Arc::ptr_eq(&other.tls, tls);
        if desired.iter().any(is_seen) {
            continue;
        }

        let name = &listener.name;
        let security = ListenerSecurity::resolve(view, name, listener.security.protocol)?;
        let config = security.tls.ok_or_else(|| TlsSettingsError::Disabled(name.clone()))?;

        let is_on =
            |name| view.at_listener(&listener.name, name).is_some_and(|value| value == "true");
        let allowed_changes = AllowedChanges {
            subject: is_on(setting!("ssl.allow.dn.changes")),
            names: is_on(setting!("ssl.allow.san.changes")),
        };
        desired.push(DesiredTls {
            listener: name.clone(),
            tls: Arc::clone(tls),
            config,
            allowed_changes,
            is_established: true,
        });
    }

    if let (Some(tls), Some(membership)) = (&setup.shared.controller_tls, setup.membership()) {
        let PeerConfig { listener, protocol, .. } = &membership.to_controllers;
        let config = TlsConfig::resolve(view, listener, *protocol)?;
        // This certificate is only used for outgoing connections, so its names may change.
        let allowed_changes = AllowedChanges { subject: true, names: true };
        desired.push(DesiredTls {
            listener: listener.clone(),
            tls: Arc::clone(tls),
            config,
            allowed_changes,
            is_established: true,
        });
    }

    Ok(desired)
}

impl Network {
    /// Starts the periodic check of the certificate files (shard 0 only).
    pub(crate) fn watch_certificates(&mut self, cx: &Context) {
        if cx.setup.tls_listeners().next().is_some() {
            self.deadlines.add(cx.now.mono.plus_ms(CHECK_INTERVAL_MS), Timer::Certificates);
        }
    }

    /// Loads the stores that the dynamic settings name, once startup has found those settings. They
    /// may have moved to another CA since the static settings were written.
    pub(crate) fn apply_dynamic_certificates(&mut self, cx: &mut Context) {
        self.check_certificates(cx, |desired| {
            desired.is_established = desired.config == desired.tls.config();
        });
    }

    pub(super) fn on_certificates_due(&mut self, cx: &mut Context) {
        self.watch_certificates(cx);

        // Wrong stores may be the reason why a node is still starting, and no client has seen them.
        let is_starting = cx.phase < Phase::Serving;
        self.check_certificates(cx, |desired| {
            if is_starting {
                desired.is_established = false;
                desired.allowed_changes = AllowedChanges { subject: true, names: true };
            }
        });
    }

    /// Starts a reload that no request waits for.
    fn check_certificates(&mut self, cx: &mut Context, adjust: impl Fn(&mut DesiredTls)) {
        match desired_tls(&cx.setup, &topic_config::view(&cx.setup, &cx.image)) {
            Ok(desired) if desired.is_empty() => {}
            Ok(mut desired) => {
                desired.iter_mut().for_each(adjust);
                self.reload_certificates(cx, None, desired);
            }
            Err(error) => self.report_reload_failure(error.to_string()),
        }
    }

    /// Starts a reload. The new configurations are installed only if all of them are valid.
    pub(crate) fn reload_certificates(
        &mut self,
        cx: &mut Context,
        requested: Option<ReloadRequest>,
        desired: Vec<DesiredTls>,
    ) {
        let mut unread: Vec<PathBuf> = desired
            .iter()
            .flat_map(|listener| listener.config.paths())
            .map(PathBuf::from)
            .collect();
        unread.sort_shared();
        unread.dedup();

        let is_alone = !cx.is_member() && cx.image.brokers().nth(1).is_none();
        let desired = desired.into_iter().map(|desired| {
            let node_use =
                if is_alone { NodeUse::None } else { NodeUse::of(&cx.setup, &desired.listener) };
            let is_established = desired.is_established;
            (desired, ReplacementRules { node_use, is_established, now: cx.now.wall })
        });

        let input = ReloadInput {
            desired: desired.collect(),
            is_periodic: requested.is_none(),
            unread,
            contents: FileContents::new(),
        };
        self.continue_reload(cx, requested, input);
    }

    /// Issues the reload's next operation: reading one file or, after the last, building the
    /// result.
    fn continue_reload(
        &mut self,
        cx: &mut Context,
        requested: Option<ReloadRequest>,
        mut input: ReloadInput,
    ) {
        let mut register = |reload| {
            let key = self.reloads.insert(reload);
            TokenOwner::Certificates.token(key.slot)
        };

        if let Some(path) = input.unread.pop() {
            let token = register(Reload::Reading { requested, input, path: path.clone() });
            cx.ops.push(Op::ReadWhole { token, path, length_max: STORE_BYTES_MAX });
        } else {
            let token = register(Reload::Building { requested });
            cx.ops.push(Op::ComputeOffloaded { token, work: Work::new(input, build_configs) });
        }
    }

    pub(crate) fn on_certificates_completion(
        &mut self,
        cx: &mut Context,
        token: Token,
        completion: Completion<MessageBatch>,
    ) {
        let key = self.reloads.key_at(token.seq);
        match (key.and_then(|key| self.reloads.remove(key)), completion) {
            (
                Some(Reload::Reading { requested, mut input, path }),
                Completion::Read { result, .. },
            ) => {
                let bytes = result.map(|bytes| bytes.to_vec());
                input.contents.insert(path, bytes);
                self.continue_reload(cx, requested, input);
            }
            (Some(Reload::Building { requested }), Completion::Computed { result, .. }) => {
                self.finish_reload(
                    requested,
                    result.ok().and_then(Computed::take::<Vec<Reloaded>>),
                );
            }
            (_, completion) => unreachable!("no reload is waiting for {completion:?}"),
        }
    }

    /// Installs the new configurations if all are valid, and reports the result.
    /// `results` is `None` if the background task has failed.
    fn finish_reload(&mut self, requested: Option<ReloadRequest>, results: Option<Vec<Reloaded>>) {
        let mut changed = Vec::new();
        let mut error = None;
        if results.is_none() {
            error = Some("the background task failed".to_owned());
        }
        for Reloaded { listener, tls, result } in results.into_iter().flatten() {
            match result {
                Ok(None) => {}
                Ok(Some(rebuilt)) => changed.push((tls, listener, rebuilt)),
                Err(reason) => error = Some(format!("listener {listener}: {reason}")),
            }
        }

        let is_dry_run = requested.is_some_and(|request| request.is_dry_run);
        if error.is_none() && !is_dry_run {
            for (tls, listener, rebuilt) in changed {
                let certificate = rebuilt.certificate();
                let until = format_timestamp(certificate.not_after.0);
                info!(
                    target: target::SECURITY,
                    "listener {listener}: loaded the certificate of {} for new connections, \
                     valid until {until}",
                    certificate.subject
                );
                tls.replace(rebuilt);
            }
            self.logged_reload_error = None;
        }

        match (requested, error) {
            (Some(requested), error) => {
                self.events.push_back(NetworkEvent::CertificatesReloaded(requested.request, error));
            }
            (None, Some(reason)) => self.report_reload_failure(reason),
            (None, None) => {}
        }
    }

    /// Logs a failed reload, after which the old certificate stays in use. A repeated error is
    /// logged only once.
    fn report_reload_failure(&mut self, reason: String) {
        if self.logged_reload_error.as_ref() != Some(&reason) {
            warn!(
                target: target::SECURITY,
                "cannot reload a certificate; keeping the current one: {reason}"
            );
            self.logged_reload_error = Some(reason);
        }
    }
}

/// Builds the TLS configurations from the file contents.
fn build_configs(input: ReloadInput) -> Vec<Reloaded> {
    let results = input.desired.iter().map(|(desired, rules)| Reloaded {
        listener: desired.listener.clone(),
        tls: Arc::clone(&desired.tls),
        result: build_config(&input, desired, rules),
    });
    results.collect()
}

/// Returns the next state of a listener, or `None` if nothing has changed.
fn build_config(
    input: &ReloadInput,
    desired: &DesiredTls,
    rules: &ReplacementRules,
) -> Result<Option<TlsState>, ReplacementError> {
    let DesiredTls { tls, config, allowed_changes, .. } = desired;
    let files = StoreFiles::read(config, |path| {
        input.contents[path].clone().map_err(|error| StoreFileError::Reload(path.to_owned(), error))
    })?;
    let Some(new) = tls.prepare_reload(config, files, *allowed_changes)? else { return Ok(None) };

    match rules.check(tls, &new) {
        Ok(()) => Ok(Some(new)),
        // The other nodes get one interval to load the same trust store.
        Err(error) if input.is_periodic => rules.first_step(tls, &new).map(Some).ok_or(error),
        Err(error) => Err(error),
    }
}
