//! Tests of keystores, TLS sessions and channels.

mod channels;
mod keystores;
mod sessions;
