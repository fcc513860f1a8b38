//! Tests of the tuner through its public interface.

mod hosts;
mod probe;
mod search;
mod verify;
