//! Tests of the share group state machines. A number such as #21051 names the pull request of
//! apache/kafka that fixed the same case.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test that called it")]

mod coordinator;
mod window;

use millrace_share::{ShareState, StateBatch};

/// A state with batches given as first offset, last offset, state and delivery count.
/// State 0 is Available, and state 2 is Acknowledged.
fn state(start_offset: i64, batches: &[(i64, i64, i8, i16)]) -> ShareState {
    let batch = |&(first_offset, last_offset, delivery_state, delivery_count)| StateBatch {
        first_offset,
        last_offset,
        delivery_state,
        delivery_count,
    };
    ShareState {
        start_offset,
        batches: batches.iter().map(batch).collect(),
        ..ShareState::default()
    }
}
