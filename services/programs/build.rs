//! Reduces the cost of relocations; a large program has over 100,000.
//!
//! The dev profile links at a fixed address, because the tests would apply them at each of their many thousand starts. Release
//! builds stay position-independent and pack them, so that the table takes almost no memory. That needs glibc 2.36.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is = |name, value| std::env::var(name).is_ok_and(|found| found == value);
    if is("TARGET", "x86_64-unknown-linux-gnu") {
        let flag = if is("PROFILE", "debug") { "-no-pie" } else { "-Wl,-z,pack-relative-relocs" };
        println!("cargo::rustc-link-arg-bins={flag}");
    }
}
