//! The Linux test guest: Debian with cloud-init and the QEMU guest agent. See `linux/README.md`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
};

use test_support::skip::not_tested;
use tokio::process::Command;

use crate::{agent::Agent, has_qemu};

/// The value of `qm create --args`: the console goes to `serial.log` in the VM's runtime directory.
pub const ARGS: &str = "-chardev file,id=console,path=serial.log,append=on -serial chardev:console";

/// The exit status of `linux/build` on a host that lacks a prerequisite.
const UNAVAILABLE: i32 = 77;

/// The time limit of a test that boots this guest.
const TIME_LIMIT: std::time::Duration = std::time::Duration::from_mins(39);

/// The image's file name in a storage that holds instances.
const BASE: &str = "linux-guest.qcow2";

/// The guest's cached, read-only disk image.
#[derive(Debug)]
pub struct Image(PathBuf);

impl Image {
    /// Finds the image in the cache or builds it, which takes minutes. Returns `None`, reported as
    /// [not tested](test_support::skip), if the host lacks a prerequisite.
    pub async fn get() -> Option<Self> {
        test_support::host::set_time_limit(TIME_LIMIT);
        if !has_qemu() {
            return None;
        }
        if !Command::new("genisoimage").arg("--version").output().await.is_ok_and(|ran| ran.status.success())
        {
            not_tested("genisoimage is not installed (scripts/install-deps system)");
            return None;
        }
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("linux/build");
        let output = Command::new(script).stdin(Stdio::null()).output().await.expect("linux/build starts");
        let stderr = String::from_utf8_lossy(&output.stderr);
        if output.status.code() == Some(UNAVAILABLE) {
            not_tested(format!("no Linux guest: {}", stderr.trim()));
            return None;
        }
        assert!(output.status.success(), "linux/build failed with {}: {stderr}", output.status);
        Some(Self(String::from_utf8_lossy(&output.stdout).trim_end().into()))
    }

    /// The qcow2 file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Creates a copy-on-write instance of 1 GiB, the volume `VMID/vm-VMID-disk-0.qcow2`, in a storage's directory.
    pub async fn instantiate(&self, storage: &Path, vmid: &str) {
        let disk = storage.join(format!("images/{vmid}/vm-{vmid}-disk-0.qcow2"));
        create_parent(&disk);
        // A backing file must be inside the storage. A hard link is impossible if the cache is on another file system.
        let base = storage.join(BASE);
        if !base.exists() && fs::hard_link(&self.0, &base).is_err() {
            fs::copy(&self.0, &base).expect("the storage has room for the image");
        }
        let backing = format!("../../{BASE}");
        let mut create = Command::new("qemu-img");
        run(create.args(["create", "-q", "-f", "qcow2", "-F", "qcow2", "-b", &backing]).arg(disk)).await;
    }
}

/// Waits until cloud-init has finished, and returns the name of its data source.
///
/// # Panics
/// If cloud-init reports errors.
pub async fn wait_for_cloud_init(agent: &mut Agent) -> String {
    let text = agent.sh("f=/run/cloud-init/result.json; until [ -s $f ]; do sleep 1; done; cat $f").await;
    let result: serde_json::Value = serde_json::from_str(&text).expect("cloud-init writes JSON");
    assert_eq!(result["v1"]["errors"], serde_json::json!([]), "{text}");
    result["v1"]["datasource"].as_str().unwrap_or_default().to_owned()
}

fn create_parent(file: &Path) {
    fs::create_dir_all(file.parent().expect("a file is in a directory")).expect("the storage is writable");
}

async fn run(command: &mut Command) {
    let output = command.stdin(Stdio::null()).output().await;
    assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{command:?}: {output:?}");
}
