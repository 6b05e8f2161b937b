//! The table is complete, and every proof that it names is there, and the links of all documents resolve.

use std::{fs, path::Path};

use checklist::{Table, check, sections};

fn table() -> Table {
    let path = style_tests::top().join("integration/checklist/table.md");
    let page = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    Table::read(&page).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

#[test]
fn every_requirement_is_proven_or_counted_as_open() {
    let table = table();
    let wrong = check(&table, &style_tests::top());
    assert!(wrong.is_empty(), "the table is wrong:\n  {}", wrong.join("\n  "));
    for row in table.open() {
        println!("open: {} {}", row.number, row.asks);
    }
}

/// The relative links in the text of `page` whose file or heading does not exist.
fn broken_links(page: &Path, text: &str) -> Vec<String> {
    let resolves = |link: &str| {
        let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
        let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
        if anchor.is_empty() {
            return target.exists();
        }
        fs::read_to_string(target).is_ok_and(|text| sections(&text).iter().any(|one| one.anchor == anchor))
    };
    let prose = text.split("```").step_by(2);
    let links = prose.flat_map(|part| part.split("](").skip(1)).filter_map(|rest| rest.split(')').next());
    links.filter(|link| !link.contains("://") && !resolves(link)).map(str::to_owned).collect()
}

#[test]
fn a_missing_file_or_heading_is_a_broken_link() {
    let text =
        "[a](#quorate) [b](#nowhere) [c](LICENSE) [d](none.md) [e](https://example.org) ```[f](code)```";
    assert_eq!(broken_links(&style_tests::top().join("README.md"), text), ["#nowhere", "none.md"]);
}

#[test]
fn every_link_resolves() {
    let mut broken = Vec::new();
    for page in style_tests::sources(".md").unwrap() {
        let links = broken_links(&style_tests::top().join(&page.path), &page.text);
        broken.extend(links.iter().map(|link| format!("{}: {link}", page.path)));
    }
    assert!(broken.is_empty(), "broken links:\n  {}", broken.join("\n  "));
}

#[test]
fn every_help_link_of_the_web_ui_names_a_page_and_a_heading_of_the_manual() {
    let mut sources = style_tests::sources(".tsx").unwrap();
    sources.extend(style_tests::sources(".ts").unwrap());
    sources.retain(|source| source.path.starts_with("services/gateway/web/src/"));
    let is_topic = |text: &&str| ["guide/", "reference/"].iter().any(|part| text.starts_with(*part));
    let topics = sources.iter().flat_map(|source| source.text.split('"')).filter(is_topic);
    let links: Vec<String> = topics.map(|topic| format!("[]({topic})")).collect();
    assert!(links.len() > 40, "the topics were found: {links:?}");
    let broken = broken_links(&style_tests::top().join("docs/README.md"), &links.concat());
    assert!(broken.is_empty(), "the web UI links to missing topics: {broken:?}");
}

#[test]
fn the_index_and_the_summary_list_every_page_of_the_guide_and_the_reference() {
    let docs = style_tests::top().join("docs");
    for name in ["README.md", "SUMMARY.md"] {
        let index = fs::read_to_string(docs.join(name)).unwrap();
        for part in ["guide", "reference"] {
            for entry in fs::read_dir(docs.join(part)).unwrap() {
                let link = format!("({part}/{})", entry.unwrap().file_name().to_string_lossy());
                assert!(index.contains(&link), "docs/{name} has no link {link}");
            }
        }
    }
}
