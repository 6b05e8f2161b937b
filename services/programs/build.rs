//! Linker options that make the programs smaller in memory and quicker to start.

use std::{env, fs, path::PathBuf, process::Command};

/// The programs with RocksDB, which may compare the addresses of functions.
const WITH_CPP: [&str; 2] = ["configd", "pmxcfs"];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is = |name, value| env::var(name).is_ok_and(|found| found == value);
    if !is("TARGET", "x86_64-unknown-linux-gnu") {
        return;
    }
    if is("PROFILE", "debug") {
        // A large program has over 100,000 relocations, which the tests would apply at each of their many thousand starts.
        println!("cargo::rustc-link-arg-bins=-no-pie");
        return;
    }
    println!("cargo::rerun-if-changed=src/bin");
    // Release builds stay position-independent. Packed relocations need glibc 2.36.
    println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    // Each crate has its own instances of generic functions, and many are identical. GNU ld cannot fold them.
    let fold = "-Wl,--icf=all";
    if links_with(fold) == Some(true) {
        for program in programs().iter().filter(|program| !WITH_CPP.contains(&program.as_str())) {
            println!("cargo::rustc-link-arg-bin={program}={fold}");
        }
    }
}

fn programs() -> Vec<String> {
    let files = fs::read_dir("src/bin").into_iter().flatten().flatten();
    files.filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".rs")?.to_owned())).collect()
}

/// Whether the configured linker accepts an argument.
fn links_with(argument: &str) -> Option<bool> {
    let directory = PathBuf::from(env::var_os("OUT_DIR")?);
    fs::write(directory.join("probe.rs"), "fn main() {}").ok()?;
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let output = Command::new(env::var_os("RUSTC")?)
        .arg(directory.join("probe.rs"))
        .arg("--out-dir")
        .arg(&directory)
        .args(flags.split('\x1f').filter(|flag| !flag.is_empty()))
        .args(env::var("RUSTC_LINKER").ok().map(|linker| format!("-Clinker={linker}")))
        .arg(format!("-Clink-arg={argument}"))
        .output();
    Some(output.ok()?.status.success())
}
