//! Restore and import run in clusterd: they outlive the command that started them, and a restart of clusterd.

use std::process::Stdio;

use cluster_tests::{Lab, cli, mount, wait};
use playground::Node;
use quorate_proto::cluster::v1::{
    ListProceduresRequest, Procedure, procedure::State, procedure_service_client::ProcedureServiceClient,
};

/// Creates a `config.db` with 4,000 files, all of which are still in its write-ahead log.
const MAKE_DATABASE: &str = r#"python3 -c "
import os, sqlite3
db = sqlite3.connect('config.db')
db.execute('PRAGMA journal_mode = WAL')
db.execute('CREATE TABLE tree (inode INTEGER PRIMARY KEY, parent, version, writer, mtime, type, name, data)')
rows = [(2, 0, 4, 'old', None)] + [(3 + n, 2, 8, f'{n:04}', b'imported') for n in range(4000)]
db.executemany('INSERT INTO tree VALUES (?, ?, 3, 1, 1700000000, ?, ?, ?)', rows)
db.commit()
os._exit(0)
""#;

async fn restore_procedure(node: &Node) -> Result<Procedure, String> {
    let response =
        ProcedureServiceClient::new(node.gateway()).list_procedures(ListProceduresRequest::default()).await;
    let procedures = response.map_err(|status| status.to_string())?.into_inner().procedures;
    procedures
        .into_iter()
        .find(|procedure| procedure.kind == "restore")
        .ok_or_else(|| "no restore".to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_completes_after_its_caller_and_clusterd_are_killed() {
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    let outside = tempfile::tempdir().unwrap();
    let [database, garbage] =
        ["config.db", "garbage"].map(|name| outside.path().join(name).display().to_string());

    // The error arrives although the upload is still in progress.
    std::fs::write(&garbage, vec![b'x'; 16 << 20]).unwrap();
    for (command, reason) in [("restore", "error[ARCHIVE]"), ("import", "error[DATABASE]")] {
        let said = cli::pvecm(node, &["cfg", command, &garbage, "--force"]).await;
        assert!(said.err.starts_with(reason) && said.err.contains(&garbage), "{said:?}");
    }

    mount::shell(outside.path(), MAKE_DATABASE);
    let said = cli::pvecm(node, &["cfg", "import", &database, "--prefix", "old/0000"]).await;
    assert!(said.out.contains("2 to change") && said.err.starts_with("error[NOT_CONFIRMED]"), "{said:?}");

    let mut command = tokio::process::Command::from(node.command("pvecm"));
    let mut caller =
        command.args(["cfg", "import", &database, "--force"]).stdout(Stdio::null()).spawn().unwrap();
    let pid = caller.id().unwrap();
    wait::until("the import has started", async || restore_procedure(node).await).await;
    caller.kill().await.unwrap();
    node.kill(Some("clusterd")).await.unwrap();

    wait::until("the import has succeeded", async || {
        let procedure = restore_procedure(node).await?;
        if procedure.state() == State::Succeeded { Ok(()) } else { Err(format!("{procedure:?}")) }
    })
    .await;
    assert_eq!(cli::done(node, &["cfg", "ls", "old"]).await.lines().count(), 4000);
    assert_eq!(cli::done(node, &["cfg", "get", "old/3999"]).await, "imported");
    let history = cli::done(node, &["cfg", "history", "old/3999"]).await;
    assert!(history.lines().count() == 2 && history.contains(&format!("@unix:{pid}/")), "{history}");
}
