//! AEAD datagrams and their negotiation. The properties are in `src/knet_aead.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| quorate_fuzz::knet_aead::check(input));
