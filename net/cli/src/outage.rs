//! Trying again while a broker is away or refuses for a while: one place for all commands that
//! outlive that. Kafka's clients pause in the same way.

use std::time::{Duration, Instant};

use super::error::CliError;
use super::output::warn;

/// The first pause between tries. Kafka: retry.backoff.ms.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The longest pause. Kafka: retry.backoff.max.ms.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// An outage that lasts longer is told of. A topic that is being made, and a connection that the
/// broker closed because it was idle, take less.
const SILENCE_MAX: Duration = Duration::from_millis(500);

/// A time in which nothing goes through, if it is such a time.
#[derive(Debug, Default)]
pub(crate) struct Outage {
    begun: Option<Instant>,
    pause: Duration,
    is_reported: bool,
}

impl Outage {
    /// Something failed that may pass: waits before it is tried again, longer each time, but not
    /// the first time.
    pub(crate) fn pause(&mut self, why: &CliError) {
        if self.begun.is_none() {
            self.begun = Some(Instant::now());
            return;
        }
        if self.elapsed() > SILENCE_MAX && !self.is_reported {
            warn(&format!("{}; trying again", why.what()));
            self.is_reported = true;
        }
        self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        std::thread::sleep(self.pause);
    }

    /// How long it has lasted.
    pub(crate) fn elapsed(&self) -> Duration {
        self.begun.map_or(Duration::ZERO, |begun| begun.elapsed())
    }

    /// Something went through. Whoever was told of the outage is told of its end.
    pub(crate) fn end(&mut self) {
        if self.is_reported {
            warn(&format!("it works again after {:.1} s", self.elapsed().as_secs_f64()));
        }
        *self = Self::default();
    }
}

/// Tries until it is done, fails for good, or has failed for `limit`.
pub(crate) fn persist<T>(
    limit: Duration,
    mut attempt: impl FnMut() -> Result<T, CliError>,
) -> Result<T, CliError> {
    let mut outage = Outage::default();
    loop {
        match attempt() {
            Err(error) if error.is_passing() && outage.elapsed() < limit => outage.pause(&error),
            Ok(done) => {
                outage.end();
                return Ok(done);
            }
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_passes_is_tried_again_and_what_does_not_is_not() {
        let mut tries = 0;
        let done = persist(Duration::from_mins(1), || {
            tries += 1;
            if tries < 3 { Err(CliError::unreachable("away")) } else { Ok(tries) }
        });
        assert_eq!(done.expect("in the end"), 3);
        let mut tries = 0;
        let failed: Result<(), _> = persist(Duration::from_mins(1), || {
            tries += 1;
            Err(CliError::refused("no"))
        });
        assert!(failed.is_err());
        assert_eq!(tries, 1);
    }
}
