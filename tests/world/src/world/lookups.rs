//! Name servers that respond slowly or not at all.

use std::net::IpAddr;

use super::World;

/// A driver waits this long for a look-up before it uses the addresses that it remembers.
const KNOWN_NAME_NS: u64 = 100_000_000;

/// A period in which the look-ups of all host names are slow. IP addresses need no look-up.
#[derive(Clone, Copy, Debug, Default)]
pub struct SlowLookups {
    /// The duration of each look-up, in ns.
    pub delay: u64,
    /// Whether a look-up then fails.
    pub fails: bool,
    /// Look-ups that start at or after this [`World::time`] are not affected.
    pub until: u64,
}

impl<M> World<M> {
    /// Slows down the look-ups that start from now on.
    pub fn slow_lookups(&mut self, lookups: SlowLookups) {
        self.trace.line(format_args!("{} {lookups:?}", self.time));
        self.lookups = lookups;
    }

    /// Returns the fault that affects a look-up of `host` that starts now.
    pub(super) fn lookup_fault(&mut self, host: &str) -> SlowLookups {
        let is_affected = self.time < self.lookups.until && host.parse::<IpAddr>().is_err();
        let fault = if is_affected { self.lookups } else { SlowLookups::default() };

        let resolved_at = self.resolved_at.entry(host.to_owned()).or_insert(u64::MAX);
        if *resolved_at <= self.time {
            return SlowLookups { delay: fault.delay.min(KNOWN_NAME_NS), fails: false, ..fault };
        }
        if !fault.fails {
            *resolved_at = (self.time + fault.delay).min(*resolved_at);
        }
        fault
    }
}
