//! Lists the files of the web UI's bundle, which `src/web/assets.rs` embeds.

use std::{env, fmt::Write as _, fs, path::PathBuf};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=web/dist");
    let mut names = Vec::new();
    for entry in fs::read_dir("web/dist")? {
        names.push(entry?.file_name().into_string().map_err(|name| format!("invalid file name {name:?}"))?);
    }
    names.sort();
    let mut list = String::new();
    // `sources` is the checksum of what the bundle was built from.
    for name in names.iter().filter(|name| *name != "sources" && !name.starts_with('.')) {
        writeln!(
            list,
            r#"({name:?}, include_bytes!(concat!(env!("CARGO_MANIFEST_DIR"), "/web/dist/", {name:?}))),"#
        )?;
    }
    Ok(fs::write(PathBuf::from(env::var("OUT_DIR")?).join("dist.rs"), format!("&[\n{list}]"))?)
}
