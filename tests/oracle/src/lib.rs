//! Uses Apache Kafka as a test oracle: it sends scripted requests, records the responses and
//! compares them field by field.
//!
//! A *case* is a script of requests with its own connection and topics. `record` runs every case
//! against Apache Kafka and stores the responses in `corpus/*.txt`. `check` runs the same cases
//! against any broker and compares. Messages are encoded and decoded with the field tables in
//! `layouts.txt`, which come from Kafka's client jar, so the oracle shares no code with Millrace's
//! codec.
//!
//! The rules in `mask.rs` hide values that vary between runs, such as IDs, times, ports and message
//! texts. `allow.txt` lists the intentional differences and their reasons.

#![forbid(unsafe_code)]
#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "JSON values and error kinds are other people's enums; the rest is one case here"
)]

pub mod batch;
pub mod cases;
pub mod check;
pub mod codec;
pub mod compare;
pub mod connection;
pub mod corpus;
pub mod import;
pub mod layout;
pub mod mask;
pub mod script;
