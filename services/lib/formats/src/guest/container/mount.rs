//! A container's file systems: `rootfs: local:101/vm-101-disk-0.raw,size=8G` and `mp0: /srv/media,mp=/media,ro=1`.

use std::fmt;

use crate::{
    guest::{
        VmConfig,
        drive::{self, Medium},
        keys::KeyError,
        references::is_unused_key,
        volume::{Format, VolumeId},
    },
    settings::excerpt,
    syntax::property::{self, Properties},
};

/// The key of the root file system.
pub const ROOTFS: &str = "rootfs";
/// The directory of an archive that holds the files of the unused volumes, by key. It is below `/dev`, which a program that does
/// not know it leaves out of a restore.
pub const UNUSED_DIRECTORY: &str = "dev/.vzdump";

/// The initial value of [`ROOTFS`], on another storage.
#[must_use]
pub fn initial_rootfs(storage: &str) -> String {
    let initial = crate::settings::CONTAINER.policy(ROOTFS).initial.and_then(|value| value.split_once(':'));
    format!("{storage}:{}", initial.expect("the table has STORAGE:SIZE for rootfs").1)
}
/// The values of `mountoptions` that have an effect. Others, such as `bind`, could reach the host.
const MOUNT_OPTIONS: [&str; 6] = ["discard", "lazytime", "noatime", "nodev", "noexec", "nosuid"];

/// What is mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A raw image with an ext4 file system.
    Volume(VolumeId),
    /// A volume that is yet to be allocated.
    New {
        /// Its storage.
        storage: String,
        /// Its size in thousandths of a GiB.
        size: u64,
    },
    /// A directory of the host.
    Directory(String),
    /// A block device of the host.
    Device(String),
}

/// The root file system or a mount point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// `rootfs` or `mpN`; in a backup or a restore, also `unusedN`.
    pub key: String,
    /// What is mounted.
    pub source: Source,
    /// The normalized path in the container, without a leading `/`; empty for the root.
    pub target: String,
    /// `ro=1`.
    pub is_read_only: bool,
    /// `shared=1`: all nodes see the source, whatever its storage says.
    pub is_shared: bool,
    /// It is the root, or a volume without `backup=0`.
    pub is_backed_up: bool,
    options: Properties,
}

impl Mount {
    /// Whether a key is `rootfs` or `mp0` to `mp255`.
    #[must_use]
    pub fn is_key(key: &str) -> bool {
        let number = key.strip_prefix("mp").and_then(|number| number.parse::<u8>().ok());
        key == ROOTFS || number.is_some_and(|number| key == format!("mp{number}"))
    }

    /// Parses a line.
    ///
    /// # Errors
    /// [`KeyError`].
    pub fn parse(key: &str, value: &str) -> Result<Self, KeyError> {
        let error = |reason: String| KeyError::new(key, reason);
        let mut options = Properties::parse(value, Some("volume")).map_err(|why| error(why.to_string()))?;
        let missing = || error("the volume is missing; write STORAGE:GIB for a new one".to_owned());
        let source = source(&options.take("volume").ok_or_else(missing)?).map_err(error)?;
        let is_of_host = matches!(source, Source::Directory(_) | Source::Device(_));
        let target = match (key, options.get("mp")) {
            (ROOTFS, _) if is_of_host => Err("a path of the host cannot be the root volume".to_owned()),
            (ROOTFS, _) => Ok(String::new()),
            _ if is_unused_key(key) && !is_of_host => Ok(format!("{UNUSED_DIRECTORY}/{key}")),
            (_, None) => Err("the option 'mp' is missing; add mp=/data, for example".to_owned()),
            (_, Some(path)) => target(path),
        };
        let flag = |name| options.boolean(name, false).map_err(|why| error(why.to_string()));
        let (is_read_only, is_shared) = (flag("ro")?, flag("shared")?);
        let is_backed_up = key == ROOTFS
            || options.boolean("backup", true).map_err(|why| error(why.to_string()))? && !is_of_host;
        let target = target.map_err(error)?;
        Ok(Self { key: key.to_owned(), source, target, is_read_only, is_shared, is_backed_up, options })
    }

    /// The root file system of a config.
    ///
    /// # Errors
    /// [`KeyError`].
    pub fn root(config: &VmConfig) -> Result<Self, KeyError> {
        let missing = || KeyError::new(ROOTFS, "the container has no root volume");
        Self::parse(ROOTFS, config.get(ROOTFS).ok_or_else(missing)?)
    }

    /// The file systems of a config in the order of mounting: the root first, and each after those that contain it.
    ///
    /// # Errors
    /// [`KeyError`] for an invalid line, and for two lines with the same path.
    pub fn all(config: &VmConfig) -> Result<Vec<Self>, KeyError> {
        let mut mounts = vec![Self::root(config)?];
        for (key, value) in config.values().filter(|(key, _)| *key != ROOTFS && Self::is_key(key)) {
            mounts.push(Self::parse(key, value)?);
        }
        mounts.sort_by(|a, b| a.target.cmp(&b.target));
        match mounts.windows(2).find(|pair| pair[0].target == pair[1].target) {
            Some([first, second]) => Err(KeyError::new(
                &second.key,
                format!("{} is already mounted at /{}", first.key, excerpt(&first.target)),
            )),
            _ => Ok(mounts),
        }
    }

    /// The volume, if the source is an existing one.
    #[must_use]
    pub fn volume(&self) -> Option<&VolumeId> {
        if let Source::Volume(volume) = &self.source { Some(volume) } else { None }
    }

    /// Whether the source is a directory or a device of the host.
    #[must_use]
    pub fn is_of_host(&self) -> bool {
        matches!(self.source, Source::Directory(_) | Source::Device(_))
    }

    /// Whether it is a detached volume, which is not a part of the container's tree.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        is_unused_key(&self.key)
    }

    /// The `size` option in bytes.
    #[must_use]
    pub fn size(&self) -> Option<u64> {
        property::size(self.options.get("size")?)
    }

    /// The options of mount(8) that the line asks for.
    #[must_use]
    pub fn mount_options(&self) -> Vec<&str> {
        let listed = self.options.get("mountoptions").unwrap_or_default().split(';');
        listed
            .filter(|option| MOUNT_OPTIONS.contains(option))
            .chain(self.is_read_only.then_some("ro"))
            .collect()
    }

    /// The same line with another volume, of this size in bytes.
    #[must_use]
    pub fn on(&self, volume: VolumeId, bytes: u64) -> Self {
        let mut options = self.options.clone();
        options.set("size", &property::print_size(bytes));
        Self { source: Source::Volume(volume), options, ..self.clone() }
    }
}

fn source(text: &str) -> Result<Source, String> {
    if text.starts_with('/') {
        let path = format!("/{}", normalized(text)?);
        return Ok(if path.starts_with("/dev/") { Source::Device(path) } else { Source::Directory(path) });
    }
    match drive::medium(text) {
        Ok(Medium::Volume(volume)) if !volume.is_iso() && volume.format() != Format::Qcow2 => {
            Ok(Source::Volume(volume))
        }
        Ok(Medium::New { storage, size }) => Ok(Source::New { storage, size }),
        _ => Err(format!(
            "invalid volume '{}': expected STORAGE:GIB, or a raw image or ZFS subvolume such as STORAGE:VMID/NAME.raw",
            excerpt(text)
        )),
    }
}

fn target(path: &str) -> Result<String, String> {
    let target = normalized(path)?;
    // LXC mounts file systems of its own over these.
    if matches!(target.split('/').next(), Some("" | "dev" | "proc" | "sys")) {
        return Err(format!(
            "invalid 'mp={}': expected a directory outside /dev, /proc and /sys, and not /",
            excerpt(path)
        ));
    }
    Ok(target)
}

fn normalized(path: &str) -> Result<String, String> {
    let names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    if names.contains(&"..") || path.contains(char::is_control) {
        return Err(format!(
            "invalid path '{}': it must not contain '..' or control characters",
            excerpt(path)
        ));
    }
    Ok(names.join("/"))
}

impl fmt::Display for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = match &self.source {
            Source::Volume(volume) => volume.to_string(),
            Source::New { storage, size } => {
                Medium::New { storage: storage.clone(), size: *size }.to_string()
            }
            Source::Directory(path) | Source::Device(path) => path.clone(),
        };
        f.write_str(&self.options.print_after(source))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_line_keeps_its_options_on_another_volume() {
        let new = Mount::parse(ROOTFS, "volume=local:0.5,ro=1,mountoptions=noatime;bind").unwrap();
        assert_eq!(new.source, Source::New { storage: "local".into(), size: 500 });
        assert_eq!(new.mount_options(), ["noatime", "ro"]);
        assert_eq!(
            new.on("local:101/vm-101-disk-0.raw".parse().unwrap(), 512 << 20).to_string(),
            "local:101/vm-101-disk-0.raw,mountoptions=noatime;bind,ro=1,size=512M"
        );
    }

    #[test]
    fn a_volume_is_backed_up_unless_its_line_excludes_it() {
        let lines = ["local:8,mp=/a", "local:8,mp=/a,backup=0", "/srv,mp=/a"];
        assert_eq!(lines.map(|line| Mount::parse("mp0", line).unwrap().is_backed_up), [true, false, false]);
    }

    #[test]
    fn a_mount_point_follows_those_that_contain_it() {
        let text = "mp0: /srv//a/,mp=/data/./a,backup=1\nmp1: local:101/b.raw,mp=data,backup=1\nmp2: /dev/sdb1,mp=/x\n\
            rootfs: local:101/a.raw\n";
        let mounts = Mount::all(&VmConfig::parse(text.as_bytes()).unwrap()).unwrap();
        let seen: Vec<_> = mounts.iter().map(|one| (&*one.key, &*one.target, one.is_backed_up)).collect();
        assert_eq!(
            seen,
            [("rootfs", "", true), ("mp1", "data", true), ("mp0", "data/a", false), ("mp2", "x", false)]
        );
        assert_eq!(mounts[2].source, Source::Directory("/srv/a".into()));
        assert_eq!(mounts[3].source, Source::Device("/dev/sdb1".into()));
        let twice = VmConfig::parse(text.replace("mp=/x", "mp=/data/").as_bytes()).unwrap();
        assert_eq!(Mount::all(&twice).unwrap_err().to_string(), "mp2: mp1 is already mounted at /data");
    }

    #[test]
    fn an_invalid_line_is_rejected() {
        for bad in
            ["none", "", "local:iso/a.iso", "local:101/a.qcow2", "/srv/root", "local:8,ro=maybe", "size=8G"]
        {
            assert!(Mount::parse(ROOTFS, bad).is_err(), "{bad}");
        }
        for bad in ["local:8", "local:8,mp=/", "local:8,mp=/a/../..", "local:8,mp=/proc/x", "/a/../b,mp=/x"] {
            assert_eq!(Mount::parse("mp0", bad).unwrap_err().key, "mp0", "{bad}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(25), ..ProptestConfig::default() })]

        #[test]
        fn a_valid_line_round_trips_and_stays_inside_the_container(
            text in "(local:[0-9.]{1,5}|local:101/[a-z]{1,4}\\.raw|/[a-z/.]{0,6}),mp=[a-z/.]{1,8}(,[a-z]{1,3}=[a-z0-9]{1,3}){0,3}",
        ) {
            if let Ok(mount) = Mount::parse("mp0", &text) {
                prop_assert!(mount.target.split('/').all(|name| !matches!(name, "" | "." | "..")));
                prop_assert_eq!(Mount::parse("mp0", &mount.to_string()), Ok(mount));
            }
        }
    }
}
