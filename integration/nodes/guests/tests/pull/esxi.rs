//! `pvecm pull` takes a VM from an ESXi host: a real sshd, whose sessions have only busybox and a stand-in for `vim-cmd`.

#[path = "../../../../../services/lib/foreign/src/vmware/layer/writer.rs"]
mod writer;

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use cluster_tests::{Lab, cli, networks, wait};
use guest_tests::{containers::busybox, has_qemu, qm, run, run_ok, setting, status};
use playground::Node;
use serde_json::Value;
use test_support::sshd::{self, LOGIN, SERVER, Sshd};
use tokio::{io::AsyncBufReadExt as _, net::UnixStream};

use self::writer::{BLOCK, BlockChange};
use super::{file, payload};

/// Every character that a shell would interpret is in a name.
const NAME: &str = "web [1] it's $HOME";
const FOLDER: &str = "vmfs/volumes/data store/web [1] it's $HOME; `x` *";
const DISK_BYTES: usize = 20 << 20;
const OPTIONS: [&str; 4] = ["--storage", "local", "--bridge", "VM Network=vmbr0"];
const VMX: &str = r#".encoding = "UTF-8"
virtualHW.version = "19"
displayName = "web [1] it's $HOME"
guestOS = "debian12-64"
memSize = "32"
uuid.bios = "42 1f 24 5c 7f a8 60 fa-6a f6 a4 63 51 ce d0 eb"
serial0.present = "TRUE"
scsi0.present = "TRUE"
scsi0.virtualDev = "pvscsi"
scsi0:0.present = "TRUE"
scsi0:0.fileName = "web-000002.vmdk"
scsi0:1.present = "TRUE"
scsi0:1.fileName = "/vmfs/volumes/other/web/logs.vmdk"
ethernet0.present = "TRUE"
ethernet0.virtualDev = "vmxnet3"
ethernet0.networkName = "VM Network"
ethernet0.generatedAddress = "00:50:56:83:00:01"
"#;

/// A node, and an ESXi host with one running VM that has two snapshots.
struct Esxi {
    sshd: Sshd,
    lab: Lab,
    /// The root directory of the sessions.
    root: PathBuf,
    /// The content of the first disk after a clean shutdown.
    disk: Vec<u8>,
}

impl Esxi {
    async fn up() -> Option<Self> {
        if !has_qemu() || !sshd::is_possible() || !networks::possible() {
            return None;
        }
        let Some(busybox) = busybox() else {
            test_support::skip::not_tested("busybox-static is needed: scripts/install-deps system");
            return None;
        };
        let lab = Lab::in_networks(&["hp1"], &["10.77.1"]).await;
        let (node, root) = (lab.node(1), file(lab.node(1), "esxi"));
        lab.form().await;
        cli::put(node, "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tcontent images\n").await;
        assert!(
            node.command("/sbin/ip")
                .args(["link", "add", "vmbr0", "type", "bridge"])
                .status()
                .unwrap()
                .success()
        );
        let sshd = Sshd::start(node.command(SERVER), node.address(), &file(node, "sshd")).await;
        for directory in ["bin", "hooks", "inventory", "running", FOLDER, "vmfs/volumes/other/web"] {
            fs::create_dir_all(root.join(directory)).unwrap();
        }
        fs::copy(busybox, root.join("bin/busybox")).unwrap();
        for applet in "sh cat dd mkdir mv rm rmdir sed sleep stat tee touch".split(' ') {
            symlink("busybox", root.join("bin").join(applet)).unwrap();
        }
        script(&root.join("bin/vim-cmd"), include_str!("../../data/vim-cmd"));
        // Every command of a pull begins with `sh -c WRAPPER sh`.
        let session = format!(
            "#!/bin/sh\n[ \"$4\" != uname ] || exec /bin/sh -c \"$2\" sh echo VMkernel\nexec chroot {} /bin/sh \"$@\"\n",
            root.display()
        );
        script(&file(node, "sshd/bin/sh"), &session);
        let mut esxi = Self { sshd, lab, root, disk: Vec::new() };
        esxi.create_vm();
        Some(esxi)
    }

    fn create_vm(&mut self) {
        self.disk = [&include_bytes!("../../data/guest.bin")[..], &[0; BLOCK], &payload()].concat();
        self.disk.resize(DISK_BYTES, 0);
        let base_id = self.flat_disk(&self.disk, &self.in_folder("web.vmdk"));
        // Its size is not a multiple of 4 KiB.
        self.flat_disk(
            &[vec![0; 8 << 20], vec![9; 512]].concat(),
            &self.root.join("vmfs/volumes/other/web/logs.vmdk"),
        );
        let block = |index: usize, byte: u8| -> BlockChange { (index, Some(vec![byte; BLOCK])) };
        let older = [block(4100, 1), block(7, 1), block(8, 1), block(600, 0), block(900, 1)];
        let newer = [block(5000, 2), block(8, 2), (9, None), (900, None), block(5119, 2)];
        writer::apply(&mut self.disk, &older);
        writer::apply(&mut self.disk, &newer);
        // The delta of a running VM is marked as unclean, and lacks its last writes.
        let mut open = writer::se_sparse(DISK_BYTES, &newer[..1]);
        open[512 + 24] = 1;
        let first =
            writer::descriptor("VMFSSPARSE", "web-000001-delta.vmdk", DISK_BYTES, 1, ("web.vmdk", base_id));
        let second =
            writer::descriptor("SESPARSE", "web-000002-sesparse.vmdk", DISK_BYTES, 2, ("web-000001.vmdk", 1));
        for (name, content) in [
            ("web.vmx", VMX.into()),
            ("web-000001.vmdk", first.into_bytes()),
            ("web-000001-delta.vmdk", writer::vmfs_sparse(DISK_BYTES, &older)),
            ("web-000002.vmdk", second.into_bytes()),
            ("web-000002-sesparse.vmdk", open),
        ] {
            fs::write(self.in_folder(name), content).unwrap();
        }
        fs::write(self.root.join("closed"), writer::se_sparse(DISK_BYTES, &newer)).unwrap();
        for (name, text) in
            [("inventory/7", &*format!("/{FOLDER}/web.vmx\n")), ("running/7", ""), ("last-id", "7")]
        {
            fs::write(self.root.join(name), text).unwrap();
        }
    }

    /// Lets `qemu-img` write a descriptor and its flat file. Returns the content ID.
    fn flat_disk(&self, content: &[u8], descriptor: &Path) -> u32 {
        fs::write(self.root.join("raw"), content).unwrap();
        let mut convert = Command::new("qemu-img");
        convert.args(["convert", "-f", "raw", "-O", "vmdk", "-o", "subformat=monolithicFlat"]);
        assert!(convert.arg(self.root.join("raw")).arg(descriptor).status().unwrap().success());
        let text = fs::read_to_string(descriptor).unwrap();
        u32::from_str_radix(text.lines().find_map(|line| line.strip_prefix("CID=")).unwrap(), 16).unwrap()
    }

    fn node(&self) -> &Node {
        self.lab.node(1)
    }

    fn in_folder(&self, name: &str) -> PathBuf {
        self.root.join(FOLDER).join(name)
    }

    /// Gives the guest VMware Tools for one shutdown, which closes its delta and then runs `more` in its folder.
    fn on_shutdown(&self, more: &str) {
        let hook = format!("cd /vmfs/volumes/data*/web*\ncat /closed >web-000002-sesparse.vmdk\n{more}\n");
        fs::write(self.root.join("hooks/power.shutdown"), hook).unwrap();
    }

    /// The files in the VM's folder; a directory has no content.
    fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let paths = fs::read_dir(self.root.join(FOLDER)).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| (path.clone(), fs::read(path).unwrap_or_default())).collect()
    }

    /// The number of VMs that are registered, and that run.
    fn census(&self) -> [usize; 2] {
        ["inventory", "running"].map(|name| fs::read_dir(self.root.join(name)).unwrap().count())
    }

    fn arguments(&self, more: &[&[&str]]) -> Vec<String> {
        let config = self.sshd.config();
        ["pull", LOGIN, "--ssh-config", &config]
            .iter()
            .chain(&more.concat())
            .map(|word| (*word).to_owned())
            .collect()
    }

    async fn pull(&self, more: &[&[&str]]) -> String {
        run_ok(self.node(), "pvecm", &super::words(&self.arguments(more))).await
    }

    async fn blocked(&self, more: &[&[&str]], cause: &str) {
        let said = run(self.node(), "pvecm", &super::words(&self.arguments(more))).await;
        let error = said.err.split_once("error[PULL_BLOCKED]").unwrap_or_default().1;
        assert!(!said.ok && error.contains(cause), "{cause}: {said:?}");
    }

    async fn copy_of(&self, key: &str) -> PathBuf {
        let line = setting(self.node(), "100", key).await;
        file(self.node(), "var/lib/vz/images").join(line.split([':', ',']).nth(1).unwrap())
    }

    /// The copies have what the guest wrote, which is also what `qemu-img` reads from the originals.
    async fn check_disks(&self) {
        assert!(fs::read(self.copy_of("scsi0").await).unwrap() == self.disk, "scsi0 differs");
        let logs = self.root.join("vmfs/volumes/other/web/logs.vmdk");
        for (key, original) in [("scsi0", self.in_folder("web-000002.vmdk")), ("scsi1", logs)] {
            let (mut compare, copy) = (Command::new("qemu-img"), self.copy_of(key).await);
            compare.args(["compare", "-q", "-U", "-f", "vmdk", "-F", "raw"]).arg(original).arg(&copy);
            assert!(compare.status().unwrap().success(), "{key} differs");
            assert!(
                fs::metadata(copy).unwrap().blocks() * 512 < 6 << 20,
                "the zeroes of {key} take no space"
            );
        }
    }
}

fn script(path: &Path, text: &str) {
    fs::write(path, text).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Waits until the guest has booted from its disk, and counts on its serial port.
async fn counts(node: &Node) {
    let socket = UnixStream::connect(node.root().run_dir().join("guests/100/serial0.sock")).await.unwrap();
    let mut lines = tokio::io::BufReader::new(socket).lines();
    let counted = async { while !lines.next_line().await.unwrap().unwrap().contains("C=") {} };
    tokio::time::timeout(Duration::from_secs(60), counted).await.expect("the guest counts");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_with_snapshots_moves_in_from_esxi_and_is_given_back() {
    let Some(esxi) = Esxi::up().await else { return };
    let node = esxi.node();
    esxi.on_shutdown("");
    let mut files = esxi.files();
    let checked: Value =
        serde_json::from_str(&esxi.pull(&[&["--check", "-o", "json"], &OPTIONS]).await).unwrap();
    assert_eq!((&checked[0]["guest"], &checked[0]["running"]), (&NAME.into(), &true.into()), "{checked}");
    assert!(checked[0]["differences"].to_string().contains("down for the whole copy"), "{checked}");
    assert!(esxi.files() == files && esxi.census() == [1, 1], "a check changes nothing");
    // The connection breaks when the VM is unregistered, and its file is not yet moved.
    fs::write(esxi.root.join("hooks/unregister"), "until [ -e /cut ]; do sleep 0.02; done").unwrap();
    let cut = async {
        wait::until("the VM is unregistered", async || fs::metadata(esxi.root.join("hooks/unregister.ran")))
            .await;
        esxi.sshd.cut();
        fs::write(esxi.root.join("cut"), "").unwrap();
    };

    let (log, ()) = tokio::join!(async { esxi.pull(&[&[NAME], &OPTIONS]).await }, cut);

    assert!(log.contains("retrying") && log.contains("a chain of 3 files"), "{log}");
    counts(node).await;
    esxi.check_disks().await;
    assert_eq!(setting(node, "100", "net0").await, "vmxnet3=00:50:56:83:00:01,bridge=vmbr0");
    assert_eq!(setting(node, "100", "smbios1").await, "uuid=5c241f42-a87f-fa60-6af6-a46351ced0eb");
    assert!(esxi.census() == [0, 0] && !esxi.in_folder("web.vmx").exists());

    esxi.pull(&[&[NAME, "--undo", "--force-stop", "--shutdown-timeout", "1"]]).await;

    files.insert(esxi.in_folder("web-000002-sesparse.vmdk"), fs::read(esxi.root.join("closed")).unwrap());
    assert!(esxi.files() == files, "the folder is as the guest has left it");
    assert_eq!((esxi.census(), status(node, "100").await.as_str()), ([1, 1], "stopped"));
    assert!(!qm(node, &["start", "100"]).await.ok);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute"]
async fn long_a_vm_of_esxi_with_an_obstacle_is_rejected_by_name_and_keeps_running() {
    let Some(esxi) = Esxi::up().await else { return };
    esxi.blocked(&[&["7"]], "add --storage; the network 'VM Network' of net0 needs a bridge").await;
    esxi.blocked(&[&["mail"], &OPTIONS], "has no VM with the name or ID 'mail'").await;
    let outside = file(esxi.node(), "sshd/known_hosts").display().to_string();
    for (name, old, new, cause) in [
        (
            "web-000002.vmdk",
            "parentCID=00000001",
            "parentCID=00000003",
            "web-000001.vmdk: the chain of snapshots is broken",
        ),
        ("web.vmdk", "web-flat.vmdk", &outside, "expected a file below /vmfs/volumes/"),
        ("web.vmdk", "web-flat.vmdk", "web.vmx", "but its descriptor says"),
        ("web.vmx", "serial0", "vtpm", "virtual TPM"),
    ] {
        let text = fs::read_to_string(esxi.in_folder(name)).unwrap();
        fs::write(esxi.in_folder(name), text.replace(old, new)).unwrap();
        esxi.blocked(&[&[NAME], &OPTIONS], cause).await;
        fs::write(esxi.in_folder(name), text).unwrap();
    }
    assert!(esxi.root.join("running/7").exists() && !qm(esxi.node(), &["config", "100"]).await.ok);

    // Without its tools, the guest ignores the request. The stand-in then leaves the delta unclean, as a crashed host would.
    let (files, brief) = (esxi.files(), [NAME, "--shutdown-timeout", "1"]);
    esxi.blocked(&[&brief, &OPTIONS], "did not shut down within 1 s (VMware Tools is not running").await;
    assert!(esxi.root.join("running/7").exists() && esxi.files() == files);
    esxi.blocked(
        &[&brief, &OPTIONS, &["--force-stop"]],
        "web-000002-sesparse.vmdk: it is in use or was not closed",
    )
    .await;
    assert!(esxi.census() == [1, 1] && esxi.files() == files);

    // A backup takes a snapshot during the shutdown, so the known disk lacks the last writes.
    esxi.on_shutdown("sed -i s/000002/000003/ web.vmx");
    esxi.blocked(&[&[NAME], &OPTIONS], "snapshots have changed").await;
    assert_eq!(esxi.census(), [1, 1]);

    // The copy has the remains of the failed attempts.
    fs::write(esxi.in_folder("web.vmx"), VMX).unwrap();
    esxi.on_shutdown("");
    esxi.pull(&[&[NAME], &OPTIONS]).await;
    esxi.check_disks().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it pulls twice, and retries"]
async fn long_a_vm_that_another_esxi_host_has_taken_is_neither_pulled_nor_registered_twice() {
    let Some(esxi) = Esxi::up().await else { return };
    let names = || Vec::from_iter(esxi.files().into_keys());
    let (original, entry) = (names(), fs::read(esxi.root.join("inventory/7")).unwrap());

    // The VM migrates while the pull waits for its shutdown.
    esxi.on_shutdown("rm /inventory/7");
    esxi.blocked(&[&[NAME], &OPTIONS], "the VM has left this host").await;
    assert_eq!((esxi.census(), names()), ([0, 0], original.clone()));
    assert!(!super::has_process(esxi.node(), "100"));

    // The step is interrupted after it has unregistered the VM, and another host starts that before the retry.
    fs::write(esxi.root.join("inventory/7"), entry).unwrap();
    fs::write(esxi.root.join("running/7"), "").unwrap();
    esxi.on_shutdown("");
    fs::write(esxi.root.join("hooks/unregister"), "cd /vmfs/volumes/data*/web*\ntouch web.vmx.lck\nexit 1\n")
        .unwrap();
    esxi.blocked(&[&[NAME], &OPTIONS], "another host may run the VM").await;
    assert!(esxi.census() == [0, 0] && esxi.in_folder("web.vmx").exists());
    assert!(!super::has_process(esxi.node(), "100"));

    fs::remove_file(esxi.in_folder("web.vmx.lck")).unwrap();
    esxi.pull(&[&[NAME, "--undo"]]).await;
    assert_eq!((esxi.census(), names()), ([1, 1], original));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn long_a_pull_from_esxi_survives_breaks_at_any_point_and_never_runs_the_vm_twice() {
    let Some(mut esxi) = Esxi::up().await else { return };
    for round in 0..24 {
        esxi.on_shutdown("");
        let undo = [NAME, "--undo", "--force-stop", "--shutdown-timeout", "1"];
        for (words, census) in
            [([&[NAME, "--target-vmid", "100"][..], &OPTIONS].concat(), [0, 0]), (undo.into(), [1, 1])]
        {
            let (arguments, node, root) = (esxi.arguments(&[&words]), esxi.lab.node(1), &esxi.root);
            let attempts = async {
                // A connection that breaks before the pull is recorded fails the command.
                if !run(node, "pvecm", &super::words(&arguments)).await.ok {
                    run_ok(node, "pvecm", &super::words(&arguments)).await;
                }
            };
            let breaks = async {
                let before = logins(node);
                while logins(node) <= before + round * 3 {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                esxi.sshd.restart().await;
                std::future::pending::<()>().await;
            };
            let watch = async {
                loop {
                    let runs_there = || fs::read_dir(root.join("running")).unwrap().next().is_some();
                    assert!(
                        !(runs_there() && super::has_process(node, "100") && runs_there()),
                        "it runs twice"
                    );
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            };
            tokio::select! { () = attempts => {}, () = breaks => {}, () = watch => {} }
            assert_eq!(esxi.census(), census, "round {round}");
            esxi.check_disks().await;
        }
        guest_tests::done(esxi.node(), &["destroy", "100", "--skiplock"]).await;
    }
}

/// The logins since the server's start.
fn logins(node: &Node) -> usize {
    fs::read_to_string(file(node, "sshd/log")).unwrap_or_default().matches("Accepted publickey").count()
}
