//! The one rate of each client, which all shards of a node record into.
//!
//! A shard looks a rate up when it creates its meter for a client, and keeps the reference. A request
//! then locks only the rate of its own client.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use super::QuotaKind;
use super::rate::Rate;

/// The number of separately locked parts of the table.
const STRIPES: usize = 32;

type RateKey = (QuotaKind, Box<str>);
type Stripe = Mutex<BTreeMap<RateKey, Weak<SharedRate>>>;

/// The rates for which any shard has a meter. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct SharedRates([Arc<Stripe>; STRIPES]);

/// One client's rate. It leaves the table when the last meter drops it.
#[derive(Debug)]
pub(super) struct SharedRate {
    rate: Mutex<Rate>,
    key: RateKey,
    stripe: Weak<Stripe>,
}

impl SharedRates {
    /// Returns the rate with this meter key, which is new if no shard has it.
    pub(super) fn get(&self, kind: QuotaKind, meter: &str) -> Arc<SharedRate> {
        let stripe = &self.0[meter.bytes().map(usize::from).sum::<usize>() % STRIPES];
        let key = (kind, Box::from(meter));

        let mut rates = lock(stripe);
        if let Some(rate) = rates.get(&key).and_then(Weak::upgrade) {
            return rate;
        }

        let stripe = Arc::downgrade(stripe);
        let rate = Arc::new(SharedRate { rate: Mutex::default(), key: key.clone(), stripe });
        rates.insert(key, Arc::downgrade(&rate));
        rate
    }
}

impl SharedRate {
    pub(super) fn lock(&self) -> MutexGuard<'_, Rate> {
        lock(&self.rate)
    }
}

impl Drop for SharedRate {
    fn drop(&mut self) {
        let Some(stripe) = self.stripe.upgrade() else { return };
        let mut rates = lock(&stripe);
        // Another shard may already have replaced the entry.
        if rates.get(&self.key).is_some_and(|rate| rate.strong_count() == 0) {
            rates.remove(&self.key);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_stays_in_the_table_while_a_meter_has_it() {
        let rates = SharedRates::default();
        let count = || rates.0.iter().map(|stripe| lock(stripe).len()).sum::<usize>();
        let [first, second] = [(); 2].map(|()| rates.get(QuotaKind::Fetch, "client"));
        assert!(Arc::ptr_eq(&first, &second));
        assert!(!Arc::ptr_eq(&first, &rates.get(QuotaKind::Produce, "client")));

        drop(first);
        assert_eq!(count(), 1);
        drop(second);
        assert_eq!(count(), 0);
    }
}
