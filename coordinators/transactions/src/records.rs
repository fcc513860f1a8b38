//! The records of `__transaction_state`, which `build.rs` generates from `schema/`.

include!(concat!(env!("OUT_DIR"), "/codecs.rs"));
