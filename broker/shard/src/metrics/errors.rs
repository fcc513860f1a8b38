//! Counts the error codes in responses, by API and code.

use std::sync::OnceLock;

use millrace_logging::target;
use millrace_net::{ApiKey, ErrorCode, Message};
use tracing::debug;

use crate::metrics::counters::{API_KEYS, Counter};

/// One shard's counts. An API gets a counter for each of [`ErrorCode::ALL`] at its first error.
#[derive(Debug)]
pub struct ErrorCounts([OnceLock<Box<[Counter]>>; API_KEYS]);

impl Default for ErrorCounts {
    fn default() -> Self {
        Self(std::array::from_fn(|_| OnceLock::new()))
    }
}

impl ErrorCounts {
    /// Counts the errors of a response and of all its items.
    #[inline]
    pub(crate) fn add_all<M: Message>(&self, response: &M, version: i16) {
        response.for_each_error_code(version, |code| self.add(M::KEY, code));
    }

    /// Counts an error code, unless it is 0.
    #[inline]
    pub fn add(&self, api: ApiKey, code: i16) {
        if code != 0 {
            self.add_error(api, code);
        }
    }

    #[cold]
    fn add_error(&self, api: ApiKey, code: i16) {
        let error = ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError);
        debug!(target: target::REQUESTS, api = api.name(), error = error.name(), "returning an error");

        let counters = self.0[api.index()]
            .get_or_init(|| ErrorCode::ALL.iter().map(|_| Counter::default()).collect());
        // The list starts with the code -1.
        counters[(error.code() + 1) as usize].add(1);
    }

    /// Returns the errors that an API has returned, with their counts.
    pub fn of(&self, api: ApiKey) -> impl Iterator<Item = (ErrorCode, u64)> {
        let counts = self.0[api.index()].get().into_iter().flatten().map(Counter::get);
        ErrorCode::ALL.into_iter().zip(counts).filter(|(_, count)| *count > 0)
    }
}
