//! Repeats requests: until a cluster reaches a state, or with exponential backoff, as Kafka's clients
//! do, while a broker is unreachable or returns retriable errors.

use std::iter::{self, Chain, Once};
use std::time::{Duration, Instant};

use backon::{Backoff, BackoffBuilder, BlockingRetryable as _, ExponentialBuilder};

use crate::error::CliError;
use crate::output::warn;

/// The first backoff is the default of Kafka's `retry.backoff.ms`.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The longest backoff is the default of Kafka's `retry.backoff.max.ms`.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A longer outage causes a warning. Creating a topic or reopening an idle connection takes less
/// time.
const SILENCE_MAX: Duration = Duration::from_millis(500);

/// Repeats `attempt` after each of `pauses` while its result `is_pending`. Returns the last result,
/// which is still pending if the pauses have run out.
pub fn retry_while<T>(
    pauses: impl Backoff,
    mut attempt: impl FnMut() -> Result<T, CliError>,
    mut is_pending: impl FnMut(&Result<T, CliError>) -> bool,
) -> Result<T, CliError> {
    let settle = || {
        let result = attempt();
        if is_pending(&result) { Err(result) } else { Ok(result) }
    };
    let (Ok(result) | Err(result)) = settle.retry(pauses).call();
    result
}

/// Returns equal pauses until `limit` has elapsed, including the time that the attempts take.
pub fn every(pause: Duration, limit: Duration) -> impl Backoff {
    let started = Instant::now();
    iter::repeat(pause).take_while(move |_| started.elapsed() < limit)
}

/// The endless pauses of an outage.
type OutagePauses = Chain<Once<Duration>, <ExponentialBuilder as BackoffBuilder>::Backoff>;

/// The first retry is immediate, and the later pauses double.
fn outage_pauses() -> OutagePauses {
    let doubling = ExponentialBuilder::new().with_min_delay(PAUSE_MIN).with_max_delay(PAUSE_MAX);
    iter::once(Duration::ZERO).chain(doubling.without_max_times().build())
}

/// The state of the current run of failures, if there is one.
#[derive(Debug)]
pub struct Outage {
    started: Option<Instant>,
    pauses: OutagePauses,
    is_reported: bool,
}

impl Default for Outage {
    fn default() -> Self {
        Self { started: None, pauses: outage_pauses(), is_reported: false }
    }
}

impl Outage {
    /// Records a retriable failure and sleeps before the next attempt.
    pub fn pause(&mut self, error: &CliError) {
        self.record(error);
        std::thread::sleep(self.pauses.next().unwrap_or(PAUSE_MAX));
    }

    fn record(&mut self, error: &CliError) {
        let started = self.started.get_or_insert_with(Instant::now);
        if started.elapsed() > SILENCE_MAX && !self.is_reported {
            warn(&format!("{}; retrying", error.message()));
            self.is_reported = true;
        }
    }

    /// Returns the duration of the outage so far.
    pub fn elapsed(&self) -> Duration {
        self.started.map_or(Duration::ZERO, |started| started.elapsed())
    }

    /// Records a success. If the outage caused a warning, its end is reported too.
    pub fn end(&mut self) {
        if self.is_reported {
            warn(&format!("recovered after {:.1} s", self.elapsed().as_secs_f64()));
        }
        *self = Self::default();
    }
}

/// Retries until the attempt succeeds, fails permanently, or has been failing for `limit`.
pub fn retry_for<T>(
    limit: Duration,
    attempt: impl FnMut() -> Result<T, CliError>,
) -> Result<T, CliError> {
    let mut outage = Outage::default();
    let value = retry_while(outage_pauses(), attempt, |result| match result {
        Err(error) if error.is_retriable() && outage.elapsed() < limit => {
            outage.record(error);
            true
        }
        Ok(_) | Err(_) => false,
    })?;

    outage.end();
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_result_is_returned_after_the_last_pause() {
        let mut tries = 0;
        let attempt = || {
            tries += 1;
            Ok(tries)
        };

        let last = retry_while(iter::repeat_n(Duration::ZERO, 2), attempt, |_| true);

        assert_eq!(last.expect("no attempt fails"), 3);
        assert_eq!(every(PAUSE_MIN, Duration::ZERO).next(), None);
    }

    #[test]
    fn pauses_of_an_outage_double_up_to_a_second() {
        let pauses_ms: Vec<_> = outage_pauses().take(7).map(|pause| pause.as_millis()).collect();
        assert_eq!(pauses_ms, [0, 100, 200, 400, 800, 1000, 1000]);
    }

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
