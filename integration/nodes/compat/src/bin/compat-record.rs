//! `compat-record COMMIT [PART]...`: records a release into `releases/COMMIT/`. See `README.md`.

use std::{fs, process::ExitCode};

use compat_tests::{
    nodes,
    release::Release,
    state::record,
    surface::{commands::Programs, metrics, reasons, routes, session},
};

const PARTS: [&str; 6] = ["commands", "reasons", "session", "standalone", "cluster", "replicated"];

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let valid = arguments.split_first().filter(|(commit, parts)| {
        let is_hash = commit.len() == 7 && commit.chars().all(|c| c.is_ascii_hexdigit());
        is_hash && parts.iter().all(|part| PARTS.contains(&part.as_str()))
    });
    let Some((commit, parts)) = valid else {
        eprintln!(
            "usage: compat-record COMMIT [{}]...\nCOMMIT is seven hex digits; the default is all parts",
            PARTS.join("|")
        );
        return ExitCode::FAILURE;
    };
    if !nodes::can_isolate() {
        return ExitCode::FAILURE;
    }
    let wants = |part: &str| parts.is_empty() || parts.iter().any(|wanted| wanted == part);
    let release = Release { commit: commit.clone() };
    let (programs, out) = (release.programs(), release.dir());
    fs::create_dir_all(&out).expect("the checkout is writable");
    let write = |name: &str, text: String| fs::write(out.join(name), text).expect("the checkout is writable");

    if wants("commands") {
        write("commands.txt", Programs::new(&programs).record().to_string());
    }
    if wants("reasons") {
        let sources = tempfile::tempdir().expect("a directory");
        release.export_sources(sources.path());
        write("reasons.txt", reasons::record(sources.path()).to_string());
    }
    if wants("session") {
        let (first, second) = (session::run(&programs).await, session::run(&programs).await);
        write("routes.txt", routes::record(&first.routes).to_string());
        write("output.txt", first.output.common(&second.output).to_string());
        write(
            "metrics.txt",
            metrics::observe(&first.metrics).common(&metrics::observe(&second.metrics)).to_string(),
        );
    }
    if wants("standalone") {
        record::standalone(&programs, &out).await;
    }
    if wants("cluster") {
        record::cluster(&programs, &out).await;
    }
    if wants("replicated") {
        record::replicated(&programs, &out).await;
    }
    ExitCode::SUCCESS
}
