//! Tests of keystores, TLS sessions and channels.

mod channels;
mod differential;
mod keystores;
mod sessions;
