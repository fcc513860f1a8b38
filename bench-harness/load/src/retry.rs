//! Repeats an attempt while a server is not ready for it.

use std::iter;
use std::time::{Duration, Instant};

use anyhow::Result;
use backon::BlockingRetryable as _;

/// Repeats `attempt` after each `pause` until it succeeds. After `limit`, its last error is returned.
pub fn retry<T>(pause: Duration, limit: Duration, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    attempt.retry(iter::repeat(pause).take_while(move |_| started.elapsed() < limit)).call()
}
