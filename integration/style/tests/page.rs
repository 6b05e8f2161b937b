//! The page in `services/gateway/web/dist`, which is part of gatewayd, was built from its current sources and protos.

use std::{fs, path::Path};

use sha2::{Digest as _, Sha256};

/// The files in and below a directory, relative to `web`.
fn files_in(web: &Path, directory: &str) -> Vec<String> {
    let entries = fs::read_dir(web.join(directory)).expect("the page has sources");
    entries
        .map(|entry| format!("{directory}/{}", entry.expect("an entry").file_name().to_string_lossy()))
        .flat_map(|name| if web.join(&name).is_dir() { files_in(web, &name) } else { vec![name] })
        .collect()
}

#[test]
fn the_page_was_made_from_the_sources_beside_it() {
    let web = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../services/gateway/web");
    let names = files_in(&web, "src").into_iter().filter(|name| !name.ends_with(".test.ts"));
    let protos = style_tests::sources(".proto").expect("the protos can be read").into_iter();
    let protos =
        protos.filter(|file| file.path.starts_with("proto/")).map(|file| format!("../../../{}", file.path));
    let mut names: Vec<String> =
        names.chain(protos).chain(["build.mjs".into(), "package-lock.json".into()]).collect();
    names.sort();
    let mut hash = Sha256::new();
    for name in names {
        let content = fs::read(web.join(&name)).expect("a source can be read");
        hash.update(format!("{name}\n"));
        hash.update(content);
    }
    let hash: String = hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
    let made = fs::read_to_string(web.join("dist/sources")).expect("the page says of what it was made");
    assert_eq!(
        made.trim(),
        hash,
        "the page is older than its sources; run 'make web' and commit services/gateway/web/dist"
    );
}
