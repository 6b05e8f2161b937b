//! Compares edited files with their reading by Debian's ifupdown2.

use std::{fs, process::Command};

use proptest::{
    collection::vec, prelude::*, sample::select, strategy::ValueTree as _, test_runner::TestRunner,
};

use super::{properties::any_edit, *};

/// In the format of `integration/support/ifupdown2/parse`.
fn reading(config: &Config) -> Vec<String> {
    let mut lines = Vec::new();
    for it in config.definitions().values() {
        lines.push(format!("{} auto {}", it.name, u8::from(it.is_auto)));
        lines.extend(it.addresses().iter().map(|(net, _)| format!("{} address {net}", it.name)));
        let others = it.options().filter(|entry| !["address", "netmask"].contains(&&*entry.line.key));
        lines.extend(others.map(|entry| format!("{} {} {}", it.name, entry.line.key, entry.line.value)));
    }
    lines.sort();
    lines
}

#[test]
#[ignore = "needs root, and downloads ifupdown2"]
fn long_ifupdown2_reads_edited_files_the_same_way() {
    let (mut runner, cases) =
        (TestRunner::deterministic(), (select(&[FRESH, NODE][..]), vec(any_edit(), 1..12)));
    let generate = |_| {
        let (text, edits) = cases.new_tree(&mut runner).unwrap().current();
        edits.chunks(1).fold(parse(text), |config, edit| config.edit(edit, &host()).unwrap_or(config))
    };
    let configs: Vec<Config> = (0..1000).map(generate).collect();
    let directory = tempfile::tempdir().unwrap();
    let mut command =
        Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../../integration/support/ifupdown2/parse"));
    for (number, config) in configs.iter().enumerate() {
        let path = directory.path().join(number.to_string());
        fs::write(&path, config.text().replace("source /", "source /nonexistent/")).unwrap();
        command.arg(path);
    }
    let output = command.output().unwrap();
    let [out, errors] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    if output.status.code() == Some(77) {
        return test_support::skip::not_tested(errors);
    }
    assert!(output.status.success(), "{errors}");
    let readings: Vec<_> = out.split_terminator("\n\n").collect();
    assert_eq!(readings.len(), configs.len());
    for (config, theirs) in configs.iter().zip(readings) {
        assert_eq!(theirs.lines().collect::<Vec<_>>(), reading(config), "{}", config.text());
    }
}
