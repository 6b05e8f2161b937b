//! What people do with containers, on real LXC: their set-up, sessions, mount points, snapshots, clones and backups.

use std::{fs, os::unix::fs::MetadataExt as _, path::PathBuf, process::Stdio};

use cluster_tests::{Lab, cli, networks, wait};
use guest_tests::{
    containers::{SYSTEM, first_process, has_lxc, image, install_system, pct, refused, sh},
    run, run_ok,
};
use nix::sys::stat::{Mode, umask};
use playground::Node;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    process::Command,
};

use crate::consoles::Terminal;

const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f $(id)";
/// Resolves every name to 192.0.2.77.
const DNS_SERVER: &str = "
import socket
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(('10.0.0.1', 53))
while True:
    query, client = server.recvfrom(512)
    record = bytes.fromhex('c00c000100010000003c0004c000024d')
    server.sendto(query[:2] + bytes.fromhex('81800001000100000000') + query[12:] + record, client)
";

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// The names of a guest's volumes on a node.
fn volumes(node: &Node, vmid: &str) -> Vec<String> {
    let entries = fs::read_dir(image(node, vmid).with_file_name("")).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// Runs `pct` on a terminal. Each step waits for a text in its output, and then types.
async fn converse(node: &Node, line: &str, steps: &[(&str, &str)]) {
    let pct = node.command("pct");
    let program: Vec<_> =
        std::iter::once(pct.get_program()).chain(pct.get_args()).map(|word| word.to_string_lossy()).collect();
    let mut script = Command::new("script");
    script.args(["-qec", &format!("stty rows 31 cols 97; {} {line}", program.join(" ")), "/dev/null"]);
    script.envs(pct.get_envs().filter_map(|(key, value)| Some((key, value?))));
    script.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = script.spawn().expect("script(1) is installed");
    let (mut stdin, mut stdout) = child.stdin.take().zip(child.stdout.take()).expect("they are piped");
    let mut seen = String::new();
    let talk = async {
        for (expected, typed) in steps {
            while !seen.ends_with(expected) {
                seen.push(char::from(stdout.read_u8().await.ok()?));
            }
            stdin.write_all(typed.as_bytes()).await.ok()?;
        }
        child.wait().await.ok().filter(|status| status.success())
    };
    let ended = tokio::time::timeout(std::time::Duration::from_secs(60), talk).await;
    assert!(matches!(ended, Ok(Some(_))), "pct {line}: {ended:?}: {seen}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_gets_its_name_address_dns_and_credentials() {
    if !has_lxc() || !networks::possible() {
        return;
    }
    // The daemons get the umask of their systemd units.
    let own_umask = umask(Mode::from_bits_truncate(0o027));
    let lab = Lab::cluster_apart(1).await;
    umask(own_umask);
    let (node, files) = (lab.node(1), tempfile::tempdir().unwrap());
    install_system(node);
    assert!(run_ok(node, "pveam", &["list", "local"]).await.contains(&format!("\n{SYSTEM} ")));
    for line in ["link add vmbr0 type bridge", "address add 10.0.0.1/24 dev vmbr0", "link set vmbr0 up"] {
        run_ok(node, "ip", &words(line)).await;
    }
    let _dns =
        Command::from(node.command("python3")).args(["-c", DNS_SERVER]).kill_on_drop(true).spawn().unwrap();
    let file = files.path().join("file").display().to_string();
    fs::write(&file, KEY).unwrap();
    let create = format!(
        "create 101 {SYSTEM} --storage local --rootfs 0.016 --unprivileged 1 --hostname web --cores 1 --features fuse=1 \
         --net0 name=eth0,bridge=vmbr0,ip=10.0.0.5/24,gw=10.0.0.1 --nameserver 10.0.0.1 --searchdomain example.org \
         --password not:a-$ecret --ssh-public-keys {file} --start"
    );
    pct(node, &words(&create)).await;
    let config = pct(node, &["config", "101"]).await;
    assert!(config.contains("ostype: alpine\n") && !config.contains("ecret"), "{config}");

    let resolves = async || {
        wait::until("the container resolves a name", async || {
            let said = run(node, "pct", &words("exec 101 -- nslookup -type=a db.example.org")).await;
            if said.out.contains("192.0.2.77") { Ok(()) } else { Err(format!("{said:?}")) }
        })
        .await;
    };
    resolves().await;
    let script = "hostname; cat /etc/hostname; grep web /etc/hosts; ip route | head -1; nproc; grep Umask /proc/1/status; umask; \
        test -c /dev/fuse; stat -c %u:%a /root/.ssh /etc/ssh/ssh_host_ed25519_key; cut -d' ' -f3 /etc/ssh/*ed25519*.pub; grep ssh /root/.ssh/*";
    let expected = format!(
        "web web 10.0.0.5 web.example.org web default via 10.0.0.1 dev eth0 1 Umask: 0022 0022 0:700 0:600 root@web {KEY}"
    );
    assert_eq!(words(&sh(node, "101", script).await), words(&expected));

    // Sessions.
    let failed = Command::from(node.command("pct"))
        .args(["exec", "101", "sh", "-c", "echo out; echo err >&2; exit 7"])
        .output()
        .await;
    let failed = failed.unwrap();
    assert_eq!(
        (failed.status.code(), &failed.stdout[..], &failed.stderr[..]),
        (Some(7), &b"out\n"[..], &b"err\n"[..])
    );
    converse(node, "enter 101", &[("# ", "stty size\n"), ("31 97", "exit\n")]).await;
    let login =
        [("q> to exit", "\n"), ("login: ", "root\n"), ("Password: ", "not:a-$ecret\n"), ("# ", "\x01q")];
    converse(node, "console 101", &login).await;
    // A web session gets the same terminal, on which root is still logged in. Ctrl-A is no escape key there.
    let mut terminal = Terminal::open(node, 101).await.unwrap();
    terminal.exchange("\n", "# ").await;
    terminal.resize(40, 120).await;
    terminal.exchange("until stty size | grep -q 120; do sleep 1; done; stty size\n", "40 120").await;
    terminal.exchange("echo reading$?; head -1 | od -An -tx1\n", "reading0").await;
    terminal.exchange("\x01q\n", "01 71 0a").await;
    let data: Vec<u8> = (0..3_000_000_u32).map(|number| (number % 251) as u8).collect();
    fs::write(&file, &data).unwrap();
    pct(node, &["push", "101", &file, "/tmp/a $b", "--user", "web", "--perms", "640"]).await;
    assert_eq!(sh(node, "101", "stat -c %U:%a '/tmp/a $b'").await, "web:640\n");
    fs::write(&file, "of the host").unwrap();
    assert!(!run(node, "pct", &["pull", "101", "/missing", &file]).await.ok);

    // Links to a file of the host lead nowhere, and a start without its bridge leaves nothing behind.
    sh(
        node,
        "101",
        &format!("ln -sf {file} /etc/hostname; ln -sf ../../../../../../..{file} /etc/hosts; ln -s / /link"),
    )
    .await;
    pct(node, &words("set 101 --hostname mail --searchdomain lan --net1 name=eth1,bridge=vmbr9")).await;
    assert!(pct(node, &words("config 101 --current")).await.contains("searchdomain: example.org\n"));
    assert!(
        refused(node, &["reboot", "101"], "LXC_FAILED").await.contains("net1: bridge 'vmbr9' does not exist")
    );
    pct(node, &words("stop 101")).await;
    assert_eq!(terminal.end().await.as_deref(), Some("GUEST_STOPPED"));
    pct(node, &words("set 101 --delete net1 --mp0 local:0.008,mp=/link/etc")).await;
    assert!(
        refused(node, &["start", "101"], "LXC_FAILED")
            .await
            .contains("mp0: /link/etc leads through a symbolic link")
    );
    assert_eq!(run_ok(node, "ip", &words("link show master vmbr0")).await, "");
    pct(node, &words("set 101 --delete mp0")).await;
    pct(node, &words("start 101")).await;
    assert_eq!(
        sh(node, "101", "cat /etc/hostname; grep mail /etc/hosts").await,
        "mail\n10.0.0.5 mail.lan mail\n"
    );
    assert_eq!(fs::read_to_string(&file).unwrap(), "of the host");
    pct(node, &["pull", "101", "/tmp/a $b", &file]).await;
    assert!(fs::read(&file).unwrap() == data && files.path().read_dir().unwrap().count() == 1);

    // A reboot from within gets a new veth device.
    let init = first_process(node, "101").await;
    run(node, "pct", &words("exec 101 reboot -f")).await;
    wait::until("the old init has exited", async || {
        if PathBuf::from(format!("/proc/{init}")).exists() { Err(init.to_string()) } else { Ok(()) }
    })
    .await;
    resolves().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mount_points_follow_a_container_through_snapshot_clone_backup_and_migration() {
    if !has_lxc() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, other, shared) = (lab.node(1), lab.node(2), tempfile::tempdir().unwrap());
    install_system(node);
    let (directory, create) =
        (shared.path().canonicalize().unwrap(), format!("create 101 {SYSTEM} --rootfs local:0.016 --tty 0"));
    fs::set_permissions(&directory, std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
    fs::write(directory.join("note"), "host\n").unwrap();
    let why = refused(
        node,
        &words(&format!("{create} --mp0 local:0.008,mp=/a --mp1 gone:1,mp=/b")),
        "STORAGE_UNKNOWN",
    )
    .await;
    assert!(why.contains("mp1: ") && volumes(node, "101").is_empty(), "{why}");
    let templates = node.root().as_path().join("var/lib/vz/template/cache");
    // The first member is the root directory, which is a single block.
    fs::write(templates.join("cut.tar"), &fs::read(templates.join("system.tar")).unwrap()[..512]).unwrap();
    let why = refused(node, &words(&create.replace("system", "cut")), "VOLUME_FAILED").await;
    assert!(why.contains("truncated") && volumes(node, "101").is_empty(), "{why}");
    let mounts =
        format!("--mp0 local:0.008,mp=/data,backup=1 --mp1 {},mp=/data/host,ro=1", directory.display());
    pct(node, &words(&format!("{create} {mounts} --unprivileged 1 --start"))).await;
    cli::put(node, "firewall/101.fw", "[RULES]\nIN DROP\n").await;
    let write = async |text: &str| {
        sh(node, "101", &format!("echo {text} >/file; echo {text} >/data/file; chown web /data/file")).await
    };
    let read =
        async |node: &Node, vmid: &str| sh(node, vmid, "cat /file /data/file; stat -c %U /data/file").await;
    write("old").await;
    assert_eq!(
        sh(node, "101", "cat /data/host/note; ! mount -o remount,rw /data/host; ! touch /data/host/x").await,
        "host\n"
    );

    pct(node, &words("snapshot 101 first")).await;
    write("new").await;
    run_ok(other, "vzdump", &words("101 --compress gzip")).await;
    assert_eq!(volumes(node, "101").len(), 4, "two volumes, two copies and no temporary file");
    assert!(refused(node, &words("clone 101 102"), "VOLUME_UNSUPPORTED").await.contains("mp1"));
    assert!(
        refused(node, &words("migrate 101 hp2 --restart"), "PREFLIGHT_FAILED").await.contains("shared=1")
    );
    pct(node, &words("set 101 --delete mp1")).await;
    pct(other, &words("reboot 101")).await;
    sh(node, "101", "echo abc >/etc/machine-id").await;
    pct(node, &words("clone 101 102 --hostname copy")).await;
    pct(node, &words("start 102")).await;
    assert_eq!(
        read(node, "102").await + &sh(node, "102", "hostname; cat /etc/machine-id").await,
        "new\nnew\nweb\ncopy\n"
    );
    let key = async |vmid| sh(node, vmid, "cat /etc/ssh/ssh_host_ed25519_key").await;
    assert_ne!(key("101").await, key("102").await);
    pct(node, &words("stop 102")).await;

    // The archive has the layout of Proxmox VE, and the IDs that the container sees.
    let dump = fs::read_dir(node.root().as_path().join("var/lib/vz/dump")).unwrap().flatten();
    let archive =
        dump.map(|entry| entry.path().display().to_string()).find(|path| path.ends_with(".tar.gz")).unwrap();
    let listed = run_ok(node, "tar", &["-tvf", &archive, "--numeric-owner"]).await;
    let names: Vec<&str> = listed.lines().take(3).filter_map(|line| line.rsplit(' ').next()).collect();
    assert_eq!(names, ["./etc/vzdump/pct.conf", "./etc/vzdump/pct.fw", "./"]);
    assert!(listed.contains(" 33/0 ") && !listed.contains("note"), "{listed}");
    let (bytes, cut) = (fs::read(&archive).unwrap(), directory.join("cut.tar.gz"));
    fs::write(&cut, &bytes[..bytes.len() / 2]).unwrap();
    refused(node, &["restore", "103", cut.to_str().unwrap()], "ARCHIVE_UNUSABLE").await;
    // tar itself accepts an archive that ends between two members.
    let unpack = format!("gzip -dc {archive} >{0}; tar -tRf {0} | tail -2 | head -1", cut.display());
    let last = run_ok(node, "sh", &["-c", &unpack]).await;
    let block: u64 = last.split([' ', ':']).nth(1).unwrap().parse().unwrap();
    fs::File::options().write(true).open(&cut).unwrap().set_len(block * 512).unwrap();
    let why = refused(node, &["restore", "103", cut.to_str().unwrap()], "ARCHIVE_UNUSABLE").await;
    assert!(why.contains("truncated"), "{why}");
    assert!(volumes(node, "103").is_empty() && !pct(node, &["list"]).await.contains("103"));
    let restored = pct(
        node,
        &words(&format!(
            "restore 102 {archive} --force --unprivileged 0 --rootfs 0.032 --tty 1 --console 0 --start"
        )),
    )
    .await;
    assert!(restored.contains("not restored") && restored.contains("mp1: /"), "{restored}");
    assert_eq!((read(node, "102").await.as_str(), volumes(node, "102").len()), ("new\nnew\nweb\n", 2));
    assert_eq!(
        fs::metadata(format!("/proc/{}/root/data/file", first_process(node, "102").await)).unwrap().uid(),
        33
    );
    // A privileged container has no console for a web session, whatever its configuration says by now.
    let path = "nodes/hp1/lxc/102.conf";
    let original = cli::done(node, &["cfg", "get", path]).await;
    for content in [format!("unprivileged: 1\n{}", original.replace("unprivileged: 0\n", "")), original] {
        cli::put(node, path, &content).await;
        assert_eq!(Terminal::open(node, 102).await.unwrap_err(), "OPERATOR_ONLY");
    }
    pct(node, &words("stop 102")).await;

    // Multiple mount protection makes a resize wait, so the other container migrates meanwhile.
    let resize = async {
        pct(node, &words("resize 102 mp0 +56M")).await;
        pct(node, &words("start 102")).await;
        sh(node, "102", "head -c 30000000 /dev/zero >/data/large").await;
    };
    let migrate = async {
        pct(node, &words("migrate 101 hp2 --restart")).await;
        assert_eq!((volumes(node, "101").len(), volumes(other, "101").len()), (0, 4));
        assert_eq!(read(other, "101").await, "new\nnew\nweb\n");
        pct(node, &words("rollback 101 first --start")).await;
        assert_eq!(read(node, "101").await, "old\nold\nweb\n");
        assert!(pct(node, &words("listsnapshot 101")).await.contains("first"));
        pct(node, &words("delsnapshot 101 first")).await;
        assert_eq!(volumes(other, "101").len(), 2);
    };
    tokio::join!(resize, migrate);
}
