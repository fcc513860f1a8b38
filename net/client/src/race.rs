//! Tries a list of addresses so that one that hangs delays the others only briefly.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

/// How long an attempt runs before the next one starts too. RFC 8305 recommends this delay.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// How long [`Stragglers::Abandon`] waits. Kafka's `socket.connection.setup.timeout.ms`.
const WAIT_AFTER_FAILURE: Duration = Duration::from_secs(10);

/// Runs first on each thread of a race. These threads can outlive it, so a program that later waits
/// for stop signals must block them here.
pub(crate) type ThreadSetup = fn() -> std::io::Result<()>;

/// What happens to the attempts that still run after another one has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stragglers {
    /// They get ten more seconds, so that the caller can soon report the failure or retry.
    Abandon,
    /// They run until their own timeouts, for a caller that must not miss a slow node.
    Await,
}

/// Returns the first result of `attempt` that is a success, or else the errors in the order of
/// their addresses. Attempts start in that order. Those that lose end in the background.
pub fn race<T: Send + 'static, E: Send + 'static>(
    addresses: &[String],
    stragglers: Stragglers,
    setup: ThreadSetup,
    attempt: impl Fn(&str) -> Result<T, E> + Send + Sync + 'static,
) -> Result<T, Vec<E>> {
    if let [address] = addresses {
        return attempt(address).map_err(|error| vec![error]);
    }

    let attempt = Arc::new(attempt);
    let (sender, results) = mpsc::sync_channel(addresses.len());
    let mut errors = BTreeMap::new();
    for (index, address) in addresses.iter().cloned().enumerate() {
        let attempt = Arc::clone(&attempt);
        let sender = sender.clone();
        thread::spawn(move || {
            // An attempt also works on a thread that could not be prepared.
            let _ = setup();
            // The send fails if another attempt has won.
            let _ = sender.send((index, attempt(&address)));
        });

        // The next attempt starts after this delay, or as soon as one fails.
        match results.recv_timeout(ATTEMPT_DELAY) {
            Ok((_, Ok(winner))) => return Ok(winner),
            Ok((index, Err(error))) => errors.insert(index, error),
            Err(_) => continue,
        };
    }

    // The channel now closes when the last attempt ends.
    drop(sender);
    loop {
        let is_limited = stragglers == Stragglers::Abandon && !errors.is_empty();
        match results.recv_timeout(if is_limited { WAIT_AFTER_FAILURE } else { Duration::MAX }) {
            Ok((_, Ok(winner))) => return Ok(winner),
            Ok((index, Err(error))) => errors.insert(index, error),
            Err(_) => return Err(errors.into_values().collect()),
        };
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn errors_keep_the_order_of_overlapping_attempts() {
        // The first attempt cannot end before the last one has started.
        let barrier = Barrier::new(2);
        let addresses = ["a", "b", "c"].map(str::to_owned);

        let result: Result<(), _> = race(
            &addresses,
            Stragglers::Await,
            || Ok(()),
            move |address| {
                if address != "b" {
                    barrier.wait();
                }
                Err(address.to_owned())
            },
        );

        assert_eq!(result.unwrap_err(), addresses);
    }
}
