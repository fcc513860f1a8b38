//! A clock that the caller sets, against which certificates and session tickets are validated.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use millrace_io::WallMs;
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

/// A clock that advances only when it is set. Clones share the same time.
#[derive(Clone, Debug, Default)]
pub struct Clock(Arc<AtomicI64>);

impl Clock {
    /// Creates a clock that is set to `now`.
    pub fn at(now: WallMs) -> Self {
        Self(Arc::new(AtomicI64::new(now.0)))
    }

    /// Sets the time of this clock and all its clones.
    pub fn set(&self, now: WallMs) {
        self.0.store(now.0, Ordering::Relaxed);
    }

    /// Returns the time that was last set.
    pub fn now(&self) -> WallMs {
        WallMs(self.0.load(Ordering::Relaxed))
    }
}

impl TimeProvider for Clock {
    /// Returns `None` for times before 1970, at which no certificate is valid.
    fn current_time(&self) -> Option<UnixTime> {
        let ms = u64::try_from(self.now().0).ok()?;
        Some(UnixTime::since_unix_epoch(Duration::from_millis(ms)))
    }
}
