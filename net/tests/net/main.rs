//! Tests of the generated protocol messages against recordings and an independent implementation.

mod generated;
mod golden;
mod oracle;
mod throttle;
