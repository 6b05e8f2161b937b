//! `pvesm` on real nodes: definitions, status, volumes, uploads and downloads.

#![allow(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{has_qemu, qm_line, run, run_ok, run_refused};
use playground::Node;
use quorate_proto::guest::v1::{
    GetStorageStatusRequest, storage_config_service_client::StorageConfigServiceClient,
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    process::{Child, Command},
};

const ALL_CONTENT: &str = "images,iso,vztmpl,import,snippets";

async fn pvesm(node: &Node, line: &str) -> String {
    run_ok(node, "pvesm", &line.split(' ').map(|word| word.trim_matches('\'')).collect::<Vec<_>>()).await
}

async fn rejected(node: &Node, line: &str, reason: &str) -> String {
    run_refused(node, "pvesm", &line.split(' ').collect::<Vec<_>>(), reason).await
}

fn path(node: &Node, name: &str) -> PathBuf {
    node.root().as_path().join(name)
}

/// Runs a script in the node's root directory, and returns the first word of its output.
pub(crate) async fn shell(node: &Node, script: &str) -> String {
    let script = format!("set -e; cd \"$QUORATE_ROOT\"; {script}");
    run_ok(node, "sh", &["-c", &script]).await.split_whitespace().next().unwrap_or_default().to_owned()
}

fn files(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names: Vec<String> =
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

async fn wait_for_files(directory: &Path, count: usize) {
    wait::until(&format!("{count} files in {}", directory.display()), async || {
        let found = files(directory);
        if found.len() == count { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}

/// Starts a command whose input stays open.
fn spawn(node: &Node, line: &str) -> Child {
    let mut command = Command::from(node.command("pvesm"));
    command
        .args(line.split(' '))
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

/// The most memory that a daemon has had, in MiB.
fn peak_memory(node: &Node, daemon: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid(daemon).unwrap())).unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    kib.trim_end_matches("kB").trim().parse::<u64>().unwrap() >> 10
}

async fn respond(stream: TcpStream, directory: PathBuf) -> std::io::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    let request = lines.next_line().await?.unwrap_or_default();
    while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    let target = request.split(' ').nth(1).unwrap_or_default();
    let name = if target.starts_with("http:") { "proxied" } else { &target[1..] };
    let (head, body) = match (name, fs::read(directory.join(name))) {
        ("moved.iso", _) => ("302 Found\r\nLocation: /data.iso\r\nContent-Length: 0".to_owned(), Vec::new()),
        ("local.iso", _) => {
            (format!("302 Found\r\nLocation: file://{}/data.iso", directory.display()), Vec::new())
        }
        ("choice.iso", _) => ("300 Multiple Choices".to_owned(), b"<html>".to_vec()),
        ("short.iso" | "endless.iso", _) => ("200 OK\r\nContent-Length: 9000".to_owned(), vec![1; 100]),
        (_, Ok(body)) => (format!("200 OK\r\nContent-Length: {}", body.len()), body),
        (_, Err(_)) => ("404 Not Found".to_owned(), b"<html>".to_vec()),
    };
    let response = [format!("HTTP/1.1 {head}\r\nConnection: close\r\n\r\n").into_bytes(), body].concat();
    lines.get_mut().write_all(&response).await?;
    if name == "endless.iso" {
        lines.next_line().await?;
    }
    Ok(())
}

/// Serves the files of a directory on loopback, also as a proxy for itself, and returns its URL.
pub(crate) async fn serve(directory: PathBuf) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(respond(stream, directory.clone()));
        }
    });
    url
}

#[tokio::test(flavor = "multi_thread")]
async fn storages_are_managed_and_listed_for_all_nodes_while_one_hangs() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    pvesm(node, &format!("add dir data --path /data --content {ALL_CONTENT} --nodes hp2")).await;
    rejected(node, "add dir data --path /other", "STORAGE_EXISTS").await;
    rejected(node, "add iscsi san", "STORAGE_INVALID").await;
    rejected(node, "set data --path /other", "STORAGE_INVALID").await;
    let error = rejected(node, "add dir usb --path /usb --is_mountpoint 1", "STORAGE_UNUSABLE").await;
    assert!(error.contains("not added") && !pvesm(node, "config").await.contains("usb"), "{error}");
    lab.settled(&lab.all()).await;

    assert!(pvesm(other, "status --target hp2").await.contains("\ndata "));
    assert_eq!(pvesm(other, "status --target hp1").await.lines().count(), 1, "no storage is shared");

    let created = pvesm(node, "--at hp2 alloc data 100 vm-100-disk-7.qcow2 8M").await;
    assert_eq!(created, "successfully created 'data:100/vm-100-disk-7.qcow2'\n");
    rejected(other, "alloc data 100 vm-100-disk-7.qcow2 8M", "VOLUME_EXISTS").await;
    pvesm(other, "add dir isos --path /isos --content iso").await;
    rejected(other, "alloc isos 100 vm-100-disk-0.raw 8M", "STORAGE_UNUSABLE").await;
    pvesm(other, "remove isos").await;
    pvesm(other, "alloc data 101 '' 1024").await;
    assert_eq!(
        pvesm(other, "list data").await,
        "Volid                        Format  Type         Size VMID\n\
         data:100/vm-100-disk-7.qcow2 qcow2   images    8388608 100\n\
         data:101/vm-101-disk-0.raw   raw     images    1048576 101\n"
    );
    let file = pvesm(other, "path data:101/vm-101-disk-0.raw").await;
    assert_eq!(Path::new(file.trim_end()), path(other, "data/images/101/vm-101-disk-0.raw"));
    qm_line(other, "create 100 --scsi0 data:100/vm-100-disk-7.qcow2").await;
    rejected(other, "free data:100/vm-100-disk-7.qcow2", "VOLUME_REFERENCED").await;
    assert!(!run(other, "pvesm", &["free", "data:101/vm-101-disk-0.raw", "--storage", "local"]).await.ok);
    pvesm(other, "free 101/vm-101-disk-0.raw --storage data --delay 1").await;
    rejected(other, "free data:101/vm-101-disk-0.raw", "VOLUME_UNKNOWN").await;

    // A Ceph monitor that accepts connections and never responds.
    let monitor = TcpListener::bind("127.0.0.1:0").await.unwrap();
    pvesm(node, &format!("add rbd hung --monhost {} --disable", monitor.local_addr().unwrap())).await;
    pvesm(node, "set hung --delete disable").await;
    let mut service = StorageConfigServiceClient::new(node.gateway());
    wait::until("the status of both nodes within a second", async || {
        let began = Instant::now();
        let nodes = service.get_storage_status(GetStorageStatusRequest { all_nodes: true }).await.unwrap();
        let (took, nodes) = (began.elapsed(), nodes.into_inner().nodes);
        let active = nodes.iter().flat_map(|one| &one.storages).filter(|storage| storage.active);
        let active: Vec<&str> = active.map(|storage| storage.name.as_str()).collect();
        let hung =
            nodes.iter().flat_map(|one| &one.storages).filter(|storage| storage.problem.contains("respon"));
        let is_complete = active == ["local", "data", "local"] && hung.count() == 2;
        if is_complete && took < Duration::from_secs(1) { Ok(()) } else { Err(format!("{took:?} {nodes:?}")) }
    })
    .await;

    let removed = run(node, "pvesm", &["remove", "data"]).await;
    assert!(removed.ok && removed.err.contains("still have volumes on 'data': 100"), "{removed:?}");
    assert!(path(other, "data/images/100/vm-100-disk-7.qcow2").exists());
    other.kill(None).await.unwrap();
    let status = run(node, "pvesm", &["status", "--all"]).await;
    let has_row = |words: [&str; 4]| status.out.lines().any(|line| line.split_whitespace().take(4).eq(words));
    assert!(
        has_row(["hp1", "local", "dir", "active"]) && has_row(["hp1", "hung", "rbd", "inactive"]),
        "{status:?}"
    );
    assert!(status.ok && status.err.contains("node hp2 is not shown"), "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn uploads_and_downloads_are_verified_and_leave_no_partial_file() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    let (root, isos) = (node.root().as_path().display().to_string(), path(node, "var/lib/vz/template/iso"));
    pvesm(node, &format!("set local --content {ALL_CONTENT}")).await;
    lab.settled(&lab.all()).await;
    let sha256 = shell(node, "head -c 3000000 /dev/urandom >data.iso; sha256sum data.iso").await;
    let data = fs::read(path(node, "data.iso")).unwrap();

    let stored = pvesm(node, &format!("upload local {root}/data.iso")).await;
    assert!(stored.ends_with(&format!("stored 'local:iso/data.iso', sha256 {sha256}\n")), "{stored}");
    assert!(fs::read(isos.join("data.iso")).unwrap() == data);
    rejected(node, &format!("upload local {root}/data.iso"), "VOLUME_EXISTS").await;
    let wrong = format!("--checksum-algorithm md5 --checksum {}", "0".repeat(32));
    rejected(node, &format!("upload local {root}/data.iso --overwrite {wrong}"), "CHECKSUM_MISMATCH").await;
    rejected(node, &format!("upload local {root} --filename directory.iso"), "READ_INPUT").await;
    qm_line(node, "create 100 --cdrom local:iso/data.iso").await;
    rejected(node, "free local:iso/data.iso", "VOLUME_REFERENCED").await;
    pvesm(node, "free local:iso/data.iso --force").await;

    shell(
        node,
        "qemu-img create -f qcow2 a.qcow2 1M; qemu-img create -f qcow2 -b $PWD/data.iso -F raw b.qcow2",
    )
    .await;
    rejected(node, &format!("upload local {root}/b.qcow2"), "IMAGE_UNSAFE").await;
    pvesm(node, &format!("upload local {root}/a.qcow2")).await;
    qm_line(node, "set 100 --scsi0 local:0,import-from=local:import/a.qcow2").await;
    assert_eq!(files(&path(node, "var/lib/vz/import")), ["a.qcow2"]);

    // Through both gateways, and from a pipe.
    let daemons = [(node, "gatewayd"), (other, "gatewayd"), (other, "guestd")];
    let before = daemons.map(|(node, daemon)| peak_memory(node, daemon));
    shell(node, "yes | head -c 200M | pvesm --at hp2 upload local - --filename large.iso").await;
    let after = daemons.map(|(node, daemon)| peak_memory(node, daemon));
    assert!(
        before.iter().zip(after).all(|(before, after)| after - before < 64),
        "{before:?} -> {after:?} MiB"
    );
    assert!(pvesm(other, "list local --content iso").await.contains(" 209715200\n"));
    pvesm(other, "free local:iso/large.iso").await;

    let url = serve(root.clone().into()).await;
    pvesm(node, &format!("download local {url}/moved.iso --checksum {sha256}")).await;
    let compressed = shell(node, "gzip <data.iso >packed.iso.gz; sha512sum packed.iso.gz").await;
    pvesm(node, &format!("download local {url}/packed.iso.gz --compression gz --checksum-algorithm sha512 --checksum {compressed}")).await;
    assert!(["moved.iso", "packed.iso"].iter().all(|name| fs::read(isos.join(name)).unwrap() == data));
    for (source, reason, cause) in [
        ("absent.iso", "TRANSFER_FAILED", "404"),
        ("choice.iso", "TRANSFER_FAILED", "status 300"),
        ("short.iso", "TRANSFER_FAILED", "end of file before message length reached"),
        ("local.iso", "TRANSFER_FAILED", "\"file\""),
        ("data.iso --compression gz", "TRANSFER_FAILED", "gzip cannot decompress"),
        (format!("data.iso {wrong}").as_str(), "CHECKSUM_MISMATCH", "md5"),
        ("b.qcow2", "IMAGE_UNSAFE", "backing file"),
    ] {
        let error = rejected(node, &format!("download local {url}/{source}"), reason).await;
        assert!(error.contains(cause), "{error}");
    }
    rejected(node, &format!("download local file://{root}/data.iso"), "FIELD_INVALID").await;

    // The client dies, and then the daemon.
    for line in ["upload local - --filename cut.iso".to_owned(), format!("download local {url}/endless.iso")]
    {
        let mut client = spawn(node, &line);
        wait_for_files(&isos, 3).await;
        client.start_kill().unwrap();
        wait_for_files(&isos, 2).await;
    }
    let _client = spawn(node, "upload local - --filename cut.iso");
    wait_for_files(&isos, 3).await;
    assert!(!pvesm(node, "list local").await.contains("cut.iso"));
    node.kill(Some("guestd")).await.unwrap();
    wait_for_files(&path(node, "var/lib/quorate/guestd/operations"), 0).await;
    assert_eq!(files(&isos), ["moved.iso", "packed.iso"]);

    fs::write(path(node, "proxied"), "through the proxy").unwrap();
    cli::put(node, "datacenter.cfg", &format!("http_proxy: {url}\n")).await;
    wait::until("the download goes through the proxy", async || {
        let said =
            run(node, "pvesm", &["download", "local", &format!("{url}/a"), "--content", "snippets"]).await;
        if said.ok { Ok(()) } else { Err(said.err) }
    })
    .await;
    assert_eq!(fs::read_to_string(path(node, "var/lib/vz/snippets/a")).unwrap(), "through the proxy");
}
