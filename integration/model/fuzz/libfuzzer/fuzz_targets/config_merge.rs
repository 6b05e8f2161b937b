//! The merge of another cluster's configuration. The properties are in `src/config_merge.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| quorate_fuzz::config_merge::check(input));
