//! The nodes of a run: a cluster in network namespaces with three guests, and the end of it.

use std::{fs, path::PathBuf};

use anyhow::Context as _;
use playground::{Mode, Node, Playground, Setup, shell};

use super::{
    guest::{Console, install},
    plan::{Guest, NODES},
};
use crate::done;

/// The storages: one that each node has for itself, and one that all see.
const STORAGES: &str = "dir: local\n\tpath /var/lib/vz\n\tcontent images\n\ndir: shared\n\tpath /srv/shared\n\tcontent images\n\tshared 1\n";

/// Why a run is not possible here; `None` if it is.
#[must_use]
pub fn missing() -> Option<String> {
    if !nix::unistd::geteuid().is_root() {
        return Some("root is needed for network namespaces".to_owned());
    }
    let has_ip = std::process::Command::new("ip").arg("-V").output().is_ok();
    (!has_ip || !crate::has_qemu())
        .then(|| "iproute2 and QEMU are needed; scripts/install-deps test installs them".to_owned())
}

/// The nodes. Dropping it kills them; their logs stay if [`Lab::keep`] was called.
pub struct Lab {
    cluster: cluster_tests::Lab,
}

impl std::fmt::Debug for Lab {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lab").field("playground", self.playground()).finish()
    }
}

impl Lab {
    /// Makes nodes, a cluster of them, and the guests, off.
    ///
    /// # Errors
    /// What the playground or the operating system says.
    pub async fn up() -> anyhow::Result<Self> {
        let setup = Setup { nodes: u8::try_from(NODES).unwrap_or(3), mode: Mode::Netns, ..Setup::default() };
        let lab = Self { cluster: cluster_tests::Lab::up(setup).await };
        lab.cluster.form().await;
        lab.store().await?;
        for (guest, node) in Guest::ALL.into_iter().zip(lab.nodes()) {
            lab.create(guest, node).await?;
        }
        Ok(lab)
    }

    async fn store(&self) -> anyhow::Result<()> {
        let shared = self.shared();
        fs::create_dir_all(&shared)?;
        for node in self.nodes() {
            let link = node.root().as_path().join("srv/shared");
            fs::create_dir_all(link.parent().context("it has one")?)?;
            std::os::unix::fs::symlink(&shared, link)?;
        }
        let said = shell::run(&self.nodes()[0], &["cfg", "put", "storage.cfg"], STORAGES).await;
        anyhow::ensure!(said.code == Some(0), "pvecm cfg put storage.cfg: {}", said.err);
        Ok(())
    }

    async fn create(&self, guest: Guest, node: &Node) -> anyhow::Result<()> {
        let vmid = guest.vmid().to_string();
        let serial =
            format!("-chardev file,id=t,path={},append=on -serial chardev:t", self.serial(guest).display());
        let mut arguments =
            vec!["create", &vmid, "--memory", "32", "--vga", "none", "--kvm", "0", "--args", &serial];
        // After a power failure a guest that ran runs again.
        arguments.extend(["--onboot", if guest.runs() { "1" } else { "0" }]);
        arguments.extend(match guest {
            Guest::Shared => vec!["--virtio0", "shared:0.01"],
            Guest::Local => vec!["--virtio0", "local:0.01", "--virtio1", "local:0.01"],
            Guest::Off => vec!["--virtio0", "local:0.01"],
        });
        done(node, &arguments).await;
        let config = done(node, &["config", &vmid]).await;
        for disk in self.disks(node, &config) {
            install(&disk, guest).with_context(|| format!("cannot write {}", disk.display()))?;
        }
        Ok(())
    }

    /// The nodes.
    #[must_use]
    pub fn nodes(&self) -> &[Node] {
        self.playground().nodes()
    }

    /// The playground below.
    #[must_use]
    pub fn playground(&self) -> &Playground {
        self.cluster.playground()
    }

    /// The directory behind the storage that all nodes see.
    #[must_use]
    pub fn shared(&self) -> PathBuf {
        self.playground().dir().join("shared")
    }

    fn serial(&self, guest: Guest) -> PathBuf {
        self.playground().dir().join(format!("serial-{}.log", guest.vmid()))
    }

    /// What a guest prints, on whatever node.
    #[must_use]
    pub fn console(&self, guest: Guest) -> Console {
        Console::new(self.serial(guest))
    }

    /// The files behind the disks in a configuration, as a node has them; the one that the guest boots from is the first.
    #[must_use]
    pub fn disks(&self, node: &Node, config: &str) -> Vec<PathBuf> {
        let lines = config.lines().filter(|line| line.starts_with("virtio"));
        let volumes = lines.filter_map(|line| line.split_once(": ")?.1.split(',').next()?.split_once(':'));
        let file = |(storage, name): (&str, &str)| match storage {
            "shared" => self.shared().join("images").join(name),
            _ => node.root().as_path().join("var/lib/vz/images").join(name),
        };
        volumes.map(file).collect()
    }

    /// Keeps the nodes' logs at the end, for whoever wants to know what happened.
    pub fn keep(&mut self) {
        self.cluster.keep();
    }
}
