//! Waits for conditions. One that fails panics with its description and the last value that it has seen, and
//! each broker then prints the end of its log.

use std::fmt::Debug;
use std::time::{Duration, Instant};

/// How long a test waits for something that must happen. Only a failing test waits this long.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `observe` until its value is accepted, and returns that value.
#[track_caller]
pub(crate) fn wait_for_value<T: Debug>(
    description: &str,
    mut observe: impl FnMut() -> T,
    is_accepted: impl Fn(&T) -> bool,
) -> T {
    poll(
        TIMEOUT,
        description,
        |_| POLL_INTERVAL,
        || {
            let value = observe();
            if is_accepted(&value) { Ok(value) } else { Err(value) }
        },
    )
}

/// Waits until `observe` returns `expected`. `subject` says what it observes.
#[track_caller]
pub(crate) fn wait_until_eq<T: Debug + PartialEq>(
    subject: &str,
    expected: T,
    observe: impl FnMut() -> T,
) {
    let description = format!("{subject} is {expected:?}");
    wait_for_value(&description, observe, move |value| *value == expected);
}

/// Calls `attempt` until it returns a value.
#[track_caller]
pub(crate) fn wait_for<T>(description: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    poll(TIMEOUT, description, |_| POLL_INTERVAL, || attempt().ok_or(None::<()>))
}

/// Waits for a condition that has no value worth showing.
#[track_caller]
pub(crate) fn wait_until(description: &str, condition: impl FnMut() -> bool) {
    wait_for_value(description, condition, |holds| *holds);
}

/// Like [`wait_until`], with growing pauses. It suits a condition that gives the broker more work at
/// each poll, which a slow broker would otherwise never finish.
#[track_caller]
pub(crate) fn wait_with_backoff(description: &str, mut condition: impl FnMut() -> bool) {
    let pause_after = |elapsed| POLL_INTERVAL + elapsed / 8;
    poll(TIMEOUT, description, pause_after, || condition().then_some(()).ok_or(false));
}

#[track_caller]
fn poll<T, Seen: Debug>(
    timeout: Duration,
    description: &str,
    pause_after: fn(Duration) -> Duration,
    mut attempt: impl FnMut() -> Result<T, Seen>,
) -> T {
    let started = Instant::now();
    loop {
        let seen = match attempt() {
            Ok(value) => return value,
            Err(seen) => seen,
        };

        let elapsed = started.elapsed();
        assert!(elapsed < timeout, "not within {timeout:?}: {description}; last seen: {seen:?}");
        std::thread::sleep(pause_after(elapsed));
    }
}

#[test]
#[should_panic(expected = "the ISR is full; last seen: [1, 3]")]
fn a_failed_wait_shows_its_condition_and_the_last_value() {
    poll(Duration::ZERO, "the ISR is full", |_| POLL_INTERVAL, || Err::<(), _>([1, 3]));
}
