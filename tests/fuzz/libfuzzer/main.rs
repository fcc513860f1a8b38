//! The libFuzzer entry point. `FUZZ_TARGET` selects the target.

#![cfg_attr(not(test), no_main)]

use std::sync::LazyLock;

use millrace_fuzz::Target;

static TARGET: LazyLock<&Target> =
    LazyLock::new(|| Target::named(&std::env::var("FUZZ_TARGET").unwrap_or_default()));

libfuzzer_sys::fuzz_target!(|data: &[u8]| (TARGET.run)(data));
