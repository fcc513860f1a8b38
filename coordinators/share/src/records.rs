//! The records of `__share_group_state`, which `build.rs` generates from `schema/`.

include!(concat!(env!("OUT_DIR"), "/codecs.rs"));
