//! OVF descriptors, manifests and OVAs. The properties are in `src/ovf.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| quorate_fuzz::ovf::check(input));
