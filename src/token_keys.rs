//! The keys that tokens are signed with: fetched beside the shards, read by all of them.
//!
//! One set for each provider's keys that a listener trusts. Whoever fetches them puts the new ones in
//! ([`TokenKeys::replace`]) and hears of tokens for which there is no key yet.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, PoisonError, RwLock};

use millrace_sasl::jwt::Keys;

/// See the file's head.
#[derive(Debug)]
pub struct TokenKeys {
    current: RwLock<Arc<Keys>>,
    requested: SyncSender<()>,
}

impl TokenKeys {
    /// These keys, and where it is heard that newer ones are wanted. It ends with the keys.
    pub fn new(keys: Keys) -> (Self, Receiver<()>) {
        let (requested, requests) = sync_channel(1);
        (Self { current: RwLock::new(Arc::new(keys)), requested }, requests)
    }

    /// As they were last fetched.
    pub fn current(&self) -> Arc<Keys> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// From now on these count.
    pub fn replace(&self, keys: Keys) {
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(keys);
    }

    /// There is a token that none of them fits: the provider may have new ones. Never waits.
    pub fn request(&self) {
        // Full means that somebody has asked already.
        let _ = self.requested.try_send(());
    }
}

/// Those of each listener, in the order of their numbers.
pub type Listeners = Vec<Option<Arc<TokenKeys>>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn asks_are_heard_once_until_somebody_looks() {
        let (keys, requests) = TokenKeys::new(Keys::default());
        for _ in 0..3 {
            keys.request();
        }
        assert_eq!((requests.try_recv(), requests.try_recv().is_err()), (Ok(()), true));
        drop(keys);
        assert!(requests.recv().is_err(), "it ends with the keys");
    }
}
