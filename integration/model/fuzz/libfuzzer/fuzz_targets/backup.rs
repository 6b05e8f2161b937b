//! The files of a backup repository. The properties are in `src/backup.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| quorate_fuzz::backup::check(input));
