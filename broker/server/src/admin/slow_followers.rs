//! The metrics of the followers that this node finds slow.

use std::time::Duration;

use millrace_shard::metrics::counters::Counters;

use super::exposition::Exposition;
use super::metrics::{Family, GAUGE};

/// Returns the families in the order in which [`write()`] renders them.
pub(super) fn slow_follower_families() -> [Family; 2] {
    [
        Family::new(
            "millrace_follower_slow_seconds",
            GAUGE,
            "How long each `follower` that this node keeps out of its ISRs has been slow.",
        ),
        Family::new(
            "millrace_follower_slow_delay_seconds",
            GAUGE,
            "The longest that such a `follower` has taken to copy a record in that time.",
        ),
    ]
}

pub(super) fn write(out: &mut Exposition, shards: &[&Counters]) {
    let followers = shards.first().map_or_default(|shard| shard.slow_followers.read());
    let [duration, delay] = slow_follower_families();

    out.begin(&duration);
    for follower in followers.iter() {
        let seconds = Duration::from_millis(follower.duration_ms()).as_secs_f64();
        out.sample(&[("follower", &follower.id.to_string())], seconds);
    }

    out.begin(&delay);
    for follower in followers.iter() {
        let seconds = Duration::from_millis(follower.delay_ms).as_secs_f64();
        out.sample(&[("follower", &follower.id.to_string())], seconds);
    }
}
