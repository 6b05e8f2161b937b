//! Links the programs of the dev profile at a fixed address. Unoptimized, one has over 100,000 relocations, which the tests would
//! apply at each of their many thousand starts. Release builds stay position-independent.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is = |name, value| std::env::var(name).is_ok_and(|found| found == value);
    if is("PROFILE", "debug") && is("TARGET", "x86_64-unknown-linux-gnu") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
