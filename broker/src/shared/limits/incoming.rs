//! Divides a disk's room among the replicas that move to it. If all of them copied at once, they
//! could use it up before any has finished.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use millrace_io::Mono;
use millrace_wire::PartitionId;

/// A reservation ends if it is not renewed for this many milliseconds.
const RESERVATION_MS: u64 = 3_000;

#[derive(Clone, Copy, Debug)]
struct Reservation {
    disk: usize,
    bytes: u64,
    until: Mono,
}

/// What the admitted replicas have yet to copy.
#[derive(Debug, Default)]
pub(crate) struct IncomingReplicas(Mutex<BTreeMap<PartitionId, Reservation>>);

impl IncomingReplicas {
    /// Makes or renews the reservation of a replica that lacks about `bytes`. Returns false if it must
    /// wait for others. The first one is always admitted, because the size is only an estimate.
    pub(crate) fn reserve(
        &self,
        now: Mono,
        id: PartitionId,
        disk: usize,
        bytes: u64,
        room: u64,
    ) -> bool {
        let mut reservations = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if reservations.get(&id).is_none_or(|own| own.until <= now) {
            reservations.retain(|_, other| other.until > now);
            let others = reservations.values().filter(|other| other.disk == disk);
            let reserved = others.map(|other| other.bytes).reduce(u64::saturating_add);
            if reserved.is_some_and(|reserved| reserved.saturating_add(bytes) > room) {
                return false;
            }
        }

        reservations.insert(id, Reservation { disk, bytes, until: now.plus_ms(RESERVATION_MS) });
        true
    }
}

#[cfg(test)]
mod tests {
    use millrace_wire::Uuid;

    use super::*;

    #[test]
    fn only_the_moves_that_fit_together_are_admitted() {
        let incoming = IncomingReplicas::default();
        let reserve = |ms, index, room| {
            incoming.reserve(Mono(0).plus_ms(ms), PartitionId::new(Uuid(1), index), 0, 20, room)
        };

        assert_eq!([0, 1, 2].map(|index| reserve(0, index, 50)), [true, true, false]);
        assert!(reserve(0, 1, 10), "an admitted move continues");
        assert!(reserve(RESERVATION_MS, 2, 10), "the others have ended");
    }
}
