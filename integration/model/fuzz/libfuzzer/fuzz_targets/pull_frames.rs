//! The frames of a pulled disk. The properties are in `src/pull_frames.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| quorate_fuzz::pull_frames::check(input));
