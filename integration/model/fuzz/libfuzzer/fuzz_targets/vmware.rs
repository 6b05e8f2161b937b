//! The files of an ESXi host. The properties are in `src/vmware.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| quorate_fuzz::vmware::check(input));
