//! No type of guestd gathers unrelated jobs: its methods are in at most ten files.

use std::collections::{BTreeMap, BTreeSet};

use style_tests::sources;

const FILES_MAX: usize = 10;

/// The type that a line opens an `impl` block for. That of a trait counts too.
fn implemented_type(line: &str) -> Option<String> {
    let header = line.strip_prefix("impl").filter(|rest| rest.starts_with([' ', '<']))?;
    let mut depth = 0;
    let mut plain = header.replace("->", "");
    plain.retain(|letter| {
        depth += i32::from(letter == '<') - i32::from(letter == '>');
        depth == 0 && letter != '>'
    });
    let path = plain.rsplit(" for ").next()?.split_whitespace().next()?;
    path.rsplit("::").next().map(str::to_owned)
}

#[test]
fn no_type_of_the_guest_crates_has_methods_in_more_than_ten_files() {
    let all = sources(".rs").expect("the sources can be read");
    let mut files: BTreeMap<(&str, String), BTreeSet<&str>> = BTreeMap::new();
    for file in all.iter().filter(|file| file.path.starts_with("services/guest/")) {
        let Some((package, path)) = file.path.split_once("/src/") else { continue };
        for name in file.text.lines().filter_map(implemented_type) {
            // Types may share a name, so the files that define one count once.
            let defines =
                [' ', '(', '<'].iter().any(|next| file.text.contains(&format!("struct {name}{next}")));
            files.entry((package, name)).or_default().insert(if defines { "its definition" } else { path });
        }
    }
    assert!(files[&("services/guest", "Guests".to_owned())].len() > 1, "the impl blocks were found");
    files.retain(|_, paths| paths.len() > FILES_MAX);
    assert!(files.is_empty(), "split these types, or turn methods into functions: {files:#?}");
}

#[test]
fn the_type_of_an_impl_block_is_found() {
    for line in ["impl A {", "impl<T: Fn() -> Vec<u8>> A<T> {", "impl From<B> for super::A<'_> {"] {
        assert_eq!(implemented_type(line).as_deref(), Some("A"), "{line}");
    }
    assert_eq!(implemented_type("implemented(config)"), None);
}
