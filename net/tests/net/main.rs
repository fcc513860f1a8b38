//! Tests of the generated protocol messages against recordings and an independent implementation.

mod golden;
mod oracle;
mod throttle;
