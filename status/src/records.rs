//! The report and its request, which `build.rs` generates from `schema/`.

include!(concat!(env!("OUT_DIR"), "/codecs.rs"));
