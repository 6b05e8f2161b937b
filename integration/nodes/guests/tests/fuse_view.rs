//! An image on a file system without locks between hosts.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::wait;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// An image under another path, with locks of its own, as on a share that is mounted with `nolock`.
pub(crate) struct FuseView(std::process::Child, PathBuf);

impl FuseView {
    pub(crate) async fn mount(image: &Path, point: &Path) -> Self {
        fs::write(point, "").expect("its directory exists");
        Self::cover(image, point).await
    }

    /// Mounts it on an existing file, which may be another view.
    pub(crate) async fn cover(image: &Path, point: &Path) -> Self {
        let device = || fs::metadata(point).map(|file| file.dev()).ok();
        let covered = device();
        let mut command = Command::new("qemu-storage-daemon");
        command.arg(format!("--blockdev=file,node-name=a,locking=off,filename={}", image.display()));
        command.arg(format!("--export=fuse,id=a,node-name=a,writable=on,mountpoint={}", point.display()));
        let view = Self(command.spawn().expect("QEMU is installed"), point.to_owned());
        wait::until("it is mounted", async || {
            device().filter(|device| Some(*device) != covered).ok_or("it is not")
        })
        .await;
        view
    }

    /// Signals its server.
    pub(crate) fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.0.id().cast_signed()), signal).expect("it runs");
    }
}

impl Drop for FuseView {
    fn drop(&mut self) {
        self.signal(Signal::SIGCONT);
        let _ = Command::new("umount").arg("--lazy").arg(&self.1).status();
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}
