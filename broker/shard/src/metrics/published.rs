//! A cell in which a shard publishes a value for the admin port.
//!
//! A reader holds the lock only while it clones an `Arc`. The shard never waits for the lock: it
//! keeps its value and publishes it later.

use std::sync::{Arc, Mutex, PoisonError};

/// The most recently published value.
#[derive(Debug, Default)]
pub struct Published<T>(Mutex<Arc<T>>);

impl<T> Published<T> {
    /// Publishes a value. Returns false, and changes nothing, if a reader holds the lock.
    pub fn publish(&self, value: Arc<T>) -> bool {
        let Ok(mut current) = self.0.try_lock() else { return false };
        *current = value;
        true
    }

    /// Returns the most recently published value.
    pub fn read(&self) -> Arc<T> {
        Arc::clone(&self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
