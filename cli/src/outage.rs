//! Retries with exponential backoff, as Kafka's clients do, while a broker is unreachable or
//! returns retriable errors.

use std::time::{Duration, Instant};

use super::error::CliError;
use super::output::warn;

/// The first backoff is the default of Kafka's `retry.backoff.ms`.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The longest backoff is the default of Kafka's `retry.backoff.max.ms`.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A longer outage causes a warning. Creating a topic or reopening an idle connection takes less
/// time.
const SILENCE_MAX: Duration = Duration::from_millis(500);

/// The state of the current run of failures, if there is one.
#[derive(Debug, Default)]
pub(crate) struct Outage {
    started: Option<Instant>,
    pause: Duration,
    is_reported: bool,
}

impl Outage {
    /// Records a retriable failure and sleeps before the next attempt. The first retry is
    /// immediate.
    pub(crate) fn pause(&mut self, error: &CliError) {
        if self.started.is_none() {
            self.started = Some(Instant::now());
            return;
        }

        if self.elapsed() > SILENCE_MAX && !self.is_reported {
            warn(&format!("{}; retrying", error.message()));
            self.is_reported = true;
        }
        self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        std::thread::sleep(self.pause);
    }

    /// Returns the duration of the outage so far.
    pub(crate) fn elapsed(&self) -> Duration {
        self.started.map_or(Duration::ZERO, |started| started.elapsed())
    }

    /// Records a success. If the outage caused a warning, its end is reported too.
    pub(crate) fn end(&mut self) {
        if self.is_reported {
            warn(&format!("recovered after {:.1} s", self.elapsed().as_secs_f64()));
        }
        *self = Self::default();
    }
}

/// Retries until the attempt succeeds, fails permanently, or has been failing for `limit`.
pub(crate) fn retry_for<T>(
    limit: Duration,
    mut attempt: impl FnMut() -> Result<T, CliError>,
) -> Result<T, CliError> {
    let mut outage = Outage::default();
    loop {
        match attempt() {
            Err(error) if error.is_retriable() && outage.elapsed() < limit => outage.pause(&error),
            Ok(value) => {
                outage.end();
                return Ok(value);
            }
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_errors_are_retried() {
        let mut tries = 0;
        let result = retry_for(Duration::from_mins(1), || {
            tries += 1;
            if tries < 3 { Err(CliError::unreachable("away")) } else { Ok(tries) }
        });
        assert_eq!(result.expect("in the end"), 3);

        let mut tries = 0;
        let failed: Result<(), _> = retry_for(Duration::from_mins(1), || {
            tries += 1;
            Err(CliError::refused("no"))
        });
        assert!(failed.is_err());
        assert_eq!(tries, 1);
    }
}
