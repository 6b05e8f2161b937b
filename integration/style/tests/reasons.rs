//! The list of reasons in `services/lib/types` is the only place that spells a reason code, and the source of the error reference.

use std::{collections::BTreeSet, fmt::Write as _, fs};

use quorate_types::Reason;
use style_tests::{Source, sources, top};

const LIST: &str = "services/lib/types/src/reason/list.rs";
/// Spells the names of the gRPC codes, which stand in for the reason of a status that has none.
const CODE_NAMES: &str = "services/lib/daemon/src/status.rs";

/// Parts of the paths of the sources that create findings.
const FINDING_SOURCES: [&str; 8] = [
    "/cluster/health/",
    "/src/findings",
    "/jobs/findings",
    "/acme/report",
    "/certificates/src/report",
    "/floating/report",
    "/notify/src/queue",
    "/disks/monitor",
];
/// The reasons in those sources that are only errors of requests.
const NOT_FINDINGS: [Reason; 4] =
    [Reason::MutesFull, Reason::MuteUnknown, Reason::NotFound, Reason::OperatorOnly];

const HEAD: &str = "# Error reasons

<!-- Generated from services/lib/types/src/reason/list.rs: UPDATE_DOCS=1 cargo nextest run -p style-tests reasons -->

The [API](api.md#errors) returns a reason in `google.rpc.ErrorInfo`, and commands print it as `error[REASON]: message`. Failed
preconditions and the findings of [`pvecm doctor`](doctor.md) use the same codes. A reason never changes its meaning; later releases add new ones.
For an error without a reason, commands print the name of its gRPC code.
";

fn reference_page() -> String {
    let mut page = HEAD.to_owned();
    let mut table = |introduction: &str, reasons: &[Reason]| {
        let _ = write!(page, "\n{introduction}\n\n| reason | meaning |\n|---|---|\n");
        for reason in reasons {
            let _ = writeln!(page, "| `{reason}` | {} |", reason.meaning());
        }
    };
    for &(title, reasons) in Reason::AREAS {
        table(&format!("## {title}"), reasons);
        if title.starts_with("Findings") {
            let others: Vec<Reason> = findings().into_iter().filter(|id| !reasons.contains(id)).collect();
            table("These reasons of other areas are also IDs of findings:", &others);
        }
    }
    page
}

/// The IDs of all findings: the reasons of their own area, and the others that their sources use.
fn findings() -> BTreeSet<Reason> {
    let area = Reason::AREAS.iter().find(|(title, _)| title.starts_with("Findings")).expect("their area");
    let mut found: BTreeSet<Reason> = area.1.iter().copied().collect();
    for file in product().iter().filter(|file| FINDING_SOURCES.iter().any(|part| file.path.contains(part))) {
        let paths = code_lines(&file.text).flat_map(|(_, line)| line.split("Reason::").skip(1));
        let names: BTreeSet<&str> =
            paths.filter_map(|path| path.split(|c: char| !c.is_alphanumeric()).next()).collect();
        found.extend(Reason::ALL.iter().filter(|reason| names.contains(format!("{reason:?}").as_str())));
    }
    found.retain(|id| !NOT_FINDINGS.contains(id));
    found
}

/// The product's Rust sources, without tests and without the list.
fn product() -> Vec<Source> {
    let is_test = |path: &str| {
        let mut names = path.trim_end_matches(".rs").split('/');
        names.any(|name| ["tests", "testing", "playground"].contains(&name) || name.ends_with("_tests"))
    };
    let mut files = sources(".rs").expect("the sources can be read");
    files.retain(|file| ["services/", "cli/"].iter().any(|top| file.path.starts_with(top)));
    files.retain(|file| file.path != LIST && !is_test(&file.path));
    files
}

/// The numbered lines of a source, without comment lines and without its test module.
fn code_lines(source: &str) -> impl Iterator<Item = (usize, &str)> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    (1..).zip(code.lines()).filter(|(_, line)| !line.trim_start().starts_with("//"))
}

/// The reasons that a line spells as string literals. One word in a table header or in `--help` is not a reason.
fn literals(line: &str) -> Vec<Reason> {
    let is_label = line.contains("value_name") || line.contains("header");
    let reasons = line.split('"').skip(1).step_by(2).filter_map(Reason::from_code);
    reasons.filter(|reason| !is_label || reason.as_str().contains('_')).collect()
}

fn is_code_name(file: &Source, line: &str) -> bool {
    file.path == CODE_NAMES && line.trim_start().starts_with("Code::")
}

#[test]
fn the_error_reference_is_up_to_date() {
    let path = top().join("docs/reference/errors.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, reference_page()).expect("the page can be written");
    }
    assert!(
        fs::read_to_string(&path).expect("the page can be read") == reference_page(),
        "docs/reference/errors.md is stale: UPDATE_DOCS=1 cargo nextest run -p style-tests reasons"
    );
}

#[test]
fn no_reason_is_spelled_as_a_string_literal() {
    let mut found = Vec::new();
    for file in product() {
        for (number, line) in code_lines(&file.text).filter(|(_, line)| !is_code_name(&file, line)) {
            let report = |reason| format!("{}:{number}: use Reason::{reason:?}", file.path);
            found.extend(literals(line).into_iter().map(report));
        }
    }
    assert!(found.is_empty(), "reasons as string literals:\n  {}", found.join("\n  "));
}

#[test]
fn every_listed_reason_is_used() {
    let mut used = BTreeSet::new();
    for file in product() {
        for (_, line) in code_lines(&file.text) {
            let paths = line.split("Reason::").skip(1);
            used.extend(
                paths.filter_map(|path| path.split(|c: char| !c.is_alphanumeric()).next()).map(String::from),
            );
            if is_code_name(&file, line) {
                used.extend(literals(line).iter().map(|reason| format!("{reason:?}")));
            }
        }
    }
    let unused: Vec<_> = Reason::ALL.iter().filter(|reason| !used.contains(&format!("{reason:?}"))).collect();
    assert!(unused.is_empty(), "listed in {LIST}, but never used: {unused:?}");
}

#[test]
fn every_finding_has_a_test_in_which_it_appears_and_clears() {
    let mut untested = findings();
    let mut tested: Vec<Reason> = Vec::new();
    for file in sources(".rs").expect("the sources can be read") {
        if file.path.starts_with("integration/nodes/") {
            let rows = file.text.lines().filter(|line| line.contains(" id: ") || line.contains(" clears("));
            tested.extend(rows.flat_map(literals));
        }
    }
    untested.retain(|id| !tested.contains(id));
    assert!(untested.is_empty(), "add a row (cluster_tests::findings::Row) for: {untested:?}");
}

#[test]
fn the_page_of_the_doctor_names_only_findings() {
    let page = fs::read_to_string(top().join("docs/reference/doctor.md")).expect("the page can be read");
    let is_code =
        |word: &&str| word.contains('_') && word.chars().all(|c| c == '_' || c.is_ascii_uppercase());
    let mut unknown: Vec<&str> = page.split('`').filter(is_code).collect();
    let findings = findings();
    unknown.retain(|code| !findings.iter().any(|id| id.as_str() == *code));
    assert!(unknown.is_empty(), "docs/reference/doctor.md names findings that do not exist: {unknown:?}");
}

#[test]
fn literals_are_found_in_code_only() {
    let source = "is(\"NO_RING\", \"OTHER\");\n// \"NO_SPACE\"\nlet header = [\"TREE\", \"TREE_FULL\"];\n\
                  #[cfg(test)]\nmod tests {\n\"NOT_FOUND\"\n}\n";
    let found: Vec<_> = code_lines(source).flat_map(|(_, line)| literals(line)).collect();
    assert_eq!(found, [Reason::NoRing, Reason::TreeFull]);
}
