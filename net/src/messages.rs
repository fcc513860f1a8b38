//! The requests and responses, which `build.rs` generates from `schema/`.

include!(concat!(env!("OUT_DIR"), "/codecs.rs"));
