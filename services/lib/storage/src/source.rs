//! The source of a copy: a checked volume, or an image file from anywhere.
//!
//! A foreign image is untrusted, and `qemu-img` would open every file that it names. Its format is therefore detected here,
//! never by QEMU, and it is accepted only if it is self-contained. Sources: QEMU's `docs/interop/qcow2.rst`, VMware's
//! "Virtual Disk Format 5.0", Microsoft's VHD and VHDX specifications, and the header of VirtualBox's VDI.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::Read,
    os::unix::fs::FileTypeExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};

use crate::{
    Error, Image, Observer,
    dir::confinement::{self, Fault},
    qcow2, qemu_img,
    window::Window,
};

/// Bytes that detection needs. QEMU looks for a vmdk's parent in the 20 sectors after the first.
const HEAD_BYTES: u64 = 21 * 512;
/// Signatures of compressed files and archives, with their offsets.
const PACKED: [(usize, &[u8], &str); 7] = [
    (0, b"\x1f\x8b\x08", "gzip"),
    (0, b"\xfd7zXZ\0", "xz"),
    (0, b"\x28\xb5\x2f\xfd", "zstd"),
    (0, b"BZh", "bzip2"),
    (0, b"PK\x03\x04", "zip"),
    (0, b"7z\xbc\xaf\x27\x1c", "7z"),
    (257, b"ustar", "tar or OVA"),
];
/// Exit statuses of `qemu-img check` for a usable image: intact, leaked clusters, and a format without checks.
const CHECK_PASSED: [i32; 3] = [0, 3, 63];

/// An image that `qemu-img` may read.
#[derive(Debug, Clone)]
pub struct Source {
    /// Size of the disk in it: a multiple of 512.
    pub virtual_bytes: u64,
    /// Its file or device.
    pub(crate) path: PathBuf,
    /// QEMU's name for its format.
    driver: &'static str,
    /// An absolute path, or a `json:` specification.
    file: OsString,
    pub(crate) snapshot: Option<String>,
    /// Keeps the descriptor open that `file` names.
    _window: Option<Window>,
}

impl Source {
    /// An open volume or snapshot. Only a snapshot can be read while a guest writes to the volume.
    #[must_use]
    pub fn of_volume(image: Image) -> Self {
        Self {
            virtual_bytes: image.virtual_bytes,
            file: image.path.clone().into(),
            path: image.path,
            driver: image.format.name(),
            snapshot: image.internal_snapshot,
            _window: None,
        }
    }

    /// Checks an untrusted raw, qcow2, vmdk, VDI, VHD or VHDX image, or a block device, at an absolute path.
    ///
    /// # Errors
    /// [`Error::Unsafe`] if it refers to another file; [`Error::Failed`] if it is damaged or no disk image.
    pub fn inspect(path: &Path, observe: Observer<'_>) -> Result<Self, Error> {
        let driver = detect_file(path).map_err(|fault| fault.about(path.display()))?;
        let file = match driver {
            "raw" => path.into(),
            _ => specification(driver, &json!({ "driver": "file", "filename": path.to_string_lossy() })),
        };
        let source =
            Self { virtual_bytes: 0, path: path.to_owned(), driver, file, snapshot: None, _window: None };
        Self::check(source, observe)
    }

    /// Like [`Self::inspect`], for an image in an open file. `path` is only its name.
    pub(crate) fn inspect_window(path: &Path, window: Window, observe: Observer<'_>) -> Result<Self, Error> {
        let driver = detect_content(path, window.clone(), window.bytes)
            .map_err(|fault| fault.about(path.display()))?;
        let file = specification(driver, &window.block_node());
        let (path, window) = (path.to_owned(), Some(window));
        Self::check(Self { virtual_bytes: 0, path, driver, file, snapshot: None, _window: window }, observe)
    }

    /// Has QEMU check an image whose format is known, and sets its size.
    fn check(mut source: Self, observe: Observer<'_>) -> Result<Self, Error> {
        let name = source.path.display().to_string();
        if source.driver != "raw" {
            // A conversion would read zeroes in place of what a truncated image lacks.
            let mut check = qemu_img::limited_command(&["check", "-q"]);
            let checked = qemu_img::watch(&name, source.add_to(&mut check), observe)?;
            if !checked.status.code().is_some_and(|code| CHECK_PASSED.contains(&code)) {
                let detail = source.plain(&checked.messages);
                return Err(Error::failed(name, format!("it is damaged, incomplete or in use: {detail}")));
            }
        }
        let mut info = qemu_img::limited_command(&["info", "--output=json"]);
        source.add_to(&mut info);
        let info = qemu_img::query(&name, info)?;
        let bytes = info["virtual-size"].as_u64().and_then(|bytes| bytes.checked_next_multiple_of(512));
        source.virtual_bytes =
            bytes.filter(|bytes| *bytes > 0).ok_or_else(|| Error::failed(name, "the image is empty"))?;
        Ok(source)
    }

    /// A message of `qemu-img`, with the path in place of the `json:` specification.
    pub(crate) fn plain(&self, message: &str) -> String {
        message.replace(&*self.file.to_string_lossy(), &self.path.to_string_lossy())
    }

    /// Appends the arguments that open it.
    pub(crate) fn add_to<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        if let Some(name) = &self.snapshot {
            command.args(["-U", "-l"]).arg(format!("snapshot.name={}", name.replace(',', ",,")));
        }
        command.args(["-f", self.driver]).arg(&self.file)
    }
}

/// The name under which QEMU opens the image in a block node: without a backing file, whatever the header says by then.
fn specification(driver: &str, file: &Value) -> OsString {
    let image =
        if driver == "raw" { json!({ "file": file }) } else { json!({ "backing": null, "file": file }) };
    format!("json:{image}").into()
}

/// QEMU's driver for a file.
fn detect_file(path: &Path) -> Result<&'static str, Fault> {
    if !path.is_absolute() {
        return Err(Fault::Broken("expected an absolute path".to_owned()));
    }
    let metadata = fs::metadata(path)?;
    if metadata.file_type().is_block_device() {
        return Ok("raw");
    }
    if !metadata.is_file() {
        return Err(Fault::Broken("it is neither a regular file nor a block device".to_owned()));
    }
    detect_content(path, File::open(path)?, metadata.len())
}

/// QEMU's driver for the image with this name, content and length.
fn detect_content(path: &Path, mut content: impl Read, bytes: u64) -> Result<&'static str, Fault> {
    let extension = path.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
    // A guest can write any header into its raw disk.
    if extension == "raw" || path.to_string_lossy().ends_with("-flat.vmdk") {
        return Ok("raw");
    }
    let mut head = Vec::new();
    content.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
    let driver = detect(&head, bytes)?;
    match (driver, extension) {
        ("raw", "qcow2" | "vmdk" | "vdi" | "vhdx") => {
            Err(Fault::Broken(format!("it has no {extension} header; if it is a raw image, name it .raw")))
        }
        ("qcow2", _) => match confinement::parse_header(head.as_slice().chain(content))? {
            qcow2::Header { has_data_file: true, .. } => Err(refers_to("an external data file")),
            qcow2::Header { backing_file: Some(_), .. } => Err(refers_to("a backing file")),
            _ => Ok(driver),
        },
        _ => Ok(driver),
    }
}

/// QEMU's driver for a file of this length that begins with `head`.
fn detect(head: &[u8], file_bytes: u64) -> Result<&'static str, Fault> {
    let has = |offset: usize, bytes: &[u8]| head.get(offset..).is_some_and(|rest| rest.starts_with(bytes));
    let contains = |text: &[u8]| head.windows(text.len()).any(|window| window == text);
    let little_endian = |offset: usize| {
        let bytes =
            head.get(offset..offset + 4).ok_or_else(|| Fault::Broken("it is incomplete".to_owned()))?;
        Ok::<_, Fault>(bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    };
    if let Some((.., kind)) = PACKED.iter().find(|(offset, signature, _)| has(*offset, signature)) {
        return Err(Fault::Broken(format!("it is a {kind} file, not a disk image; unpack it first")));
    }
    if has(0, &qcow2::MAGIC) {
        if little_endian(32)? != 0 {
            return Err(Fault::Broken(
                "it is encrypted; decrypt it with 'qemu-img convert' first".to_owned(),
            ));
        }
        Ok("qcow2")
    } else if has(0, b"KDMV") {
        // With a capacity of 0, QEMU opens the extents that the embedded descriptor lists.
        if little_endian(12)? == 0 && little_endian(16)? == 0 {
            return Err(refers_to("extents in other files"));
        }
        if contains(b"parentFileNameHint") { Err(refers_to("a parent disk")) } else { Ok("vmdk") }
    } else if has(0, b"# Disk DescriptorFile") {
        Err(Fault::Unsafe(
            "it is a vmdk descriptor, which names other files, such as NAME-flat.vmdk".to_owned(),
        ))
    } else if has(0, b"COWD") || has(0, b"QED\0") {
        Err(Fault::Broken("its format is not supported; convert it with qemu-img".to_owned()))
    } else if has(0, b"vhdxfile") {
        // QEMU rejects differencing images itself.
        Ok("vhdx")
    } else if has(0, b"conectix") {
        if has(60, &[0, 0, 0, 4]) { Err(refers_to("a parent disk")) } else { Ok("vpc") }
    } else if has(0x40, b"\x7f\x10\xda\xbe") {
        // The offset of the data, the size of a block and the number of allocated blocks.
        let end = little_endian(0x158)? + little_endian(0x178)? * little_endian(0x184)?;
        if end > file_bytes { Err(Fault::Broken("it is incomplete".to_owned())) } else { Ok("vdi") }
    } else {
        Ok("raw")
    }
}

fn refers_to(what: &str) -> Fault {
    Fault::Unsafe(format!("it has {what}"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use proptest::prelude::*;

    use super::*;

    fn inspect(path: &Path) -> Result<Source, Error> {
        Source::inspect(path, &mut |_| std::ops::ControlFlow::Continue(()))
    }

    fn qemu_img(directory: &Path, line: &str) {
        let mut command = qemu_img::command(&line.split(' ').collect::<Vec<_>>());
        command.current_dir(directory);
        qemu_img::run(line, command).unwrap();
    }

    #[test]
    fn every_format_is_detected_and_rejected_if_truncated() {
        if !test_support::skip::has_qemu() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("data.img"), vec![7; 4 << 20]).unwrap();
        assert_eq!(inspect(&dir.path().join("data.img")).unwrap().driver, "raw");
        for driver in ["qcow2", "vmdk", "vdi", "vhdx", "vpc"] {
            qemu_img(dir.path(), &format!("convert -f raw -O {driver} data.img a,b.img"));
            let path = dir.path().join("a,b.img");
            let source = inspect(&path).unwrap();
            assert_eq!((source.driver, source.virtual_bytes >> 20), (driver, 4));
            File::options().write(true).open(&path).unwrap().set_len(2 << 20).unwrap();
            let error = inspect(&path).unwrap_err().to_string();
            assert!(error.contains("incomplete") && !error.contains("json:"), "{driver}: {error}");
        }
    }

    #[test]
    fn an_image_that_names_another_file_is_rejected() {
        if !test_support::skip::has_qemu() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        for line in [
            "create -q -f vmdk base.vmdk 1M",
            "create -q -f qcow2 -b base.vmdk -F vmdk backed.img",
            "create -q -f qcow2 -o data_file=data split.img 1M",
            "create -q -f vmdk -b base.vmdk -F vmdk child.vmdk",
            "create -q -f vmdk -o subformat=monolithicFlat descriptor.vmdk 1M",
            "create -q -f vmdk empty.vmdk 1M",
        ] {
            qemu_img(dir.path(), line);
        }
        let empty = File::options().write(true).open(dir.path().join("empty.vmdk")).unwrap();
        empty.write_all_at(&[0; 8], 12).unwrap();
        for name in ["backed.img", "split.img", "child.vmdk", "descriptor.vmdk", "empty.vmdk"] {
            let inspected = inspect(&dir.path().join(name));
            assert!(matches!(inspected, Err(Error::Unsafe { .. })), "{name}: {inspected:?}");
        }
        assert_eq!(inspect(&dir.path().join("descriptor-flat.vmdk")).unwrap().driver, "raw");
        fs::rename(dir.path().join("backed.img"), dir.path().join("guest.raw")).unwrap();
        assert_eq!(inspect(&dir.path().join("guest.raw")).unwrap().driver, "raw");
    }

    #[test]
    fn what_is_no_disk_image_is_explained() {
        if !test_support::skip::has_qemu() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        for (name, content, reason) in [
            ("a.img.xz", &b"\xfd7zXZ\0data"[..], "unpack it first"),
            ("a.qcow2", b"<html>404</html>", "no qcow2 header"),
            ("a.img", b"", "is empty"),
            ("a.img", b"QFI\xfb", "is incomplete"),
            ("a.img", &[&qcow2::MAGIC[..], &[0; 31], &[2]].concat()[..], "is encrypted"),
        ] {
            fs::write(dir.path().join(name), content).unwrap();
            let error = inspect(&dir.path().join(name)).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
        assert!(inspect(dir.path()).unwrap_err().to_string().contains("neither a regular file"));
        assert!(matches!(inspect(&dir.path().join("gone")), Err(Error::Missing(_))));
    }

    proptest! {
        #[test]
        fn no_header_makes_detection_panic(
            signature in prop::sample::select(vec![(0, &b"KDMV"[..]), (0, b"conectix"), (0x40, b"\x7f\x10\xda\xbe")]),
            mut head in prop::collection::vec(any::<u8>(), 0x48..0x200),
        ) {
            let (offset, bytes) = signature;
            head[offset..offset + bytes.len()].copy_from_slice(bytes);
            prop_assert!(!matches!(detect(&head, 0), Ok("raw")));
        }
    }
}
