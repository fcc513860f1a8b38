//! The records of `__consumer_offsets`, which `build.rs` generates from `schema/`.

include!(concat!(env!("OUT_DIR"), "/codecs.rs"));
