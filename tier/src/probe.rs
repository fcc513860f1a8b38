//! Tests that a store evaluates the conditions of writes.
//!
//! In a store that ignores them, two leaders would overwrite each other. In one that always fails
//! them, nothing could be committed. Any number of nodes can run the test on the same key at once.

use bytes::Bytes;
use millrace_io::Condition;
use millrace_io::StoreErrorKind::ConditionFailed;

use crate::task::Io;
use crate::{Error, Result};

const KEY: &str = "probe";

/// Fails unless writes succeed when their condition holds, and fail when it does not.
pub(crate) async fn run(io: &Io) -> Result<()> {
    let mut current = true_condition(io).await?;
    if current == Condition::Absent {
        expect_success(io, current).await?;
        current = true_condition(io).await?;
    }
    // A successful write comes first, so that the failing ones use the form of the condition that
    // the client has found to work.
    expect_success(io, current).await?;

    // The object exists now, so neither condition holds.
    let wrong_etag = format!("\"{:032x}\"", 1);
    for condition in [Condition::Absent, Condition::Version(wrong_etag)] {
        if write(io, &condition).await? {
            return Err(Error::conflict(format!(
                "the store ignores conditional writes ({}), so it cannot be used safely",
                header(&condition)
            )));
        }
    }
    Ok(())
}

async fn expect_success(io: &Io, condition: Condition) -> Result<()> {
    // If the condition no longer holds, the same write of another node has succeeded.
    if write(io, &condition).await? || true_condition(io).await? != condition {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "the store rejects a conditional write ({}) whose condition holds, so it cannot be used",
        header(&condition)
    )))
}

/// Returns the condition that holds now.
async fn true_condition(io: &Io) -> Result<Condition> {
    Ok(io.find(KEY).await?.map_or(Condition::Absent, |(_, version)| Condition::Version(version)))
}

/// Returns whether the store accepts the condition.
async fn write(io: &Io, condition: &Condition) -> Result<bool> {
    match io.put(KEY, Bytes::from_static(b"probe"), condition.clone()).await {
        Err(error) if error.is(ConditionFailed) => Ok(false),
        result => result.map(|_| true),
    }
}

fn header(condition: &Condition) -> &'static str {
    if *condition == Condition::Absent { "If-None-Match" } else { "If-Match" }
}
