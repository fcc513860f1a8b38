//! The keys that verify OAuth tokens. A background thread fetches them, and all shards read them.
//!
//! There is one set for each provider that a listener trusts. The thread installs new keys with
//! [`TokenKeys::replace`], and is notified of tokens that match no key.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, PoisonError, RwLock};

use millrace_sasl::jwt::Keys;

/// The current keys of one provider.
#[derive(Debug)]
pub struct TokenKeys {
    current: RwLock<Arc<Keys>>,
    requested: SyncSender<()>,
}

impl TokenKeys {
    /// Returns the key set and the receiver of its refresh requests. The channel closes when the
    /// set is dropped.
    pub fn new(keys: Keys) -> (Self, Receiver<()>) {
        let (requested, requests) = sync_channel(1);
        (Self { current: RwLock::new(Arc::new(keys)), requested }, requests)
    }

    /// Returns the most recently fetched keys.
    pub(crate) fn current(&self) -> Arc<Keys> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Installs newly fetched keys.
    pub fn replace(&self, keys: Keys) {
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(keys);
    }

    /// Requests a refresh because a token matched no key. This never blocks.
    pub(crate) fn request_refresh(&self) {
        // If the channel is full, a refresh has already been requested.
        let _ = self.requested.try_send(());
    }
}

/// The keys of each listener, indexed by listener number.
pub type Listeners = Vec<Option<Arc<TokenKeys>>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_refresh_requests_are_coalesced() {
        let (keys, requests) = TokenKeys::new(Keys::default());
        for _ in 0..3 {
            keys.request_refresh();
        }

        assert_eq!((requests.try_recv(), requests.try_recv().is_err()), (Ok(()), true));
        drop(keys);
        assert!(requests.recv().is_err(), "it ends with the keys");
    }
}
