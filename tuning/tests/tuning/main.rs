//! Tests of the tuner through its public interface.

mod hosts;
mod journal;
mod probe;
mod search;
mod verify;
