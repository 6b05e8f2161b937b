//! The page in `services/gateway/web/dist`, which is part of gatewayd, was built from its current sources and protos.

use std::{fs, path::Path};

use sha2::{Digest as _, Sha256};

#[test]
fn the_page_was_made_from_the_sources_beside_it() {
    let web = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../services/gateway/web");
    let sources = fs::read_dir(web.join("src")).expect("the page has sources");
    let names =
        sources.map(|entry| format!("src/{}", entry.expect("an entry").file_name().to_string_lossy()));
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
