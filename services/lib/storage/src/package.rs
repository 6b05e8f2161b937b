//! An OVA, or an OVF descriptor with the files beside it.
//!
//! A package is untrusted. Its disks are members of the archive or regular image files in the descriptor's directory, and
//! each is checked like any other [`Source`]. Nothing is extracted: `qemu-img` reads a member where it is.

use std::{
    fmt::Display,
    fs::File,
    io::{self, Read as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use nix::libc::{ELOOP, O_NOFOLLOW, O_NONBLOCK};
use quorate_foreign::{
    DiskContent, Plan, Warning, WarningKind,
    ovf::{self, Archive, Manifest, Member, TEXT_BYTES_MAX},
};
use quorate_formats::{
    content::{FileId, FileType},
    guest::import,
    settings::excerpt,
};

use crate::{Error, Observer, Source, content::Algorithm, window::Window};

/// The bytes that are hashed between two calls of an observer.
const CHUNK_BYTES: usize = 1 << 20;

/// A package whose descriptor is valid and matches its manifest.
#[derive(Debug)]
pub struct Package {
    files: Files,
    manifest: Option<Manifest>,
    plan: Plan,
}

/// The files of a package.
#[derive(Debug)]
struct Files {
    /// The OVA or the descriptor.
    path: PathBuf,
    /// That file, open.
    whole: Window,
    /// The members, if it is an OVA.
    archive: Option<Archive>,
}

impl Package {
    /// Reads the descriptor and the manifest of an `.ova` or `.ovf` file. No disk is read.
    ///
    /// # Errors
    /// [`Error::Package`], [`Error::Missing`], [`Error::File`].
    pub fn open(path: &Path) -> Result<Self, Error> {
        let files = Files::open(path)?;
        let (name, descriptor) = files.descriptor();
        let manifest = files.manifest()?;
        let vm = ovf::read(&files.text(descriptor.clone())?).map_err(|why| invalid(path, why))?;
        let plan = Plan::of(&vm).map_err(|why| invalid(path, why))?;
        let package = Self { files, manifest, plan };
        package.verify(&name, descriptor, &mut |_| std::ops::ControlFlow::Continue(()))?;
        Ok(package)
    }

    /// The VM that it describes.
    ///
    /// # Errors
    /// [`Error::Package`] if a disk's file is missing.
    pub fn plan(&self) -> Result<Plan, Error> {
        let mut plan = self.plan.clone();
        let mut warn = |message: String| plan.warnings.push(Warning::new(WarningKind::NotImported, message));
        self.images().try_for_each(|name| self.files.image(name).map(drop))?;
        if let Some(manifest) = &self.manifest {
            let (descriptor, _) = self.files.descriptor();
            for name in
                self.images().chain([descriptor.as_str()]).filter(|name| manifest.digest(name).is_none())
            {
                warn(format!("'{}' is not verified, because the manifest does not list it", excerpt(name)));
            }
        }
        if self.files.companion("cert")?.is_some() {
            warn("the publisher's signature is not verified".to_owned());
        }
        Ok(plan)
    }

    /// One of its disks, after all of it has been compared with the manifest.
    ///
    /// # Errors
    /// [`Error::Package`] if it has no such disk, or the digest differs; otherwise as [`Source::inspect`].
    pub fn disk(&self, name: &str, observe: Observer<'_>) -> Result<Source, Error> {
        if !self.images().any(|image| image == name) {
            let known = self.images().map(excerpt).collect::<Vec<_>>().join(", ");
            return Err(invalid(
                &self.files.path,
                format!("'{}' is none of its disks ({known})", excerpt(name)),
            ));
        }
        let window = self.files.image(name)?;
        self.verify(name, window.clone(), observe)?;
        Source::inspect_window(&self.files.path.join(name), window, observe)
    }

    /// The size that the descriptor states for the disk in this file. Its image may be smaller.
    #[must_use]
    pub fn capacity(&self, name: &str) -> Option<u64> {
        let stated = self.plan.disks.iter().filter_map(|disk| match &disk.content {
            DiskContent::Image { file, bytes } if file == name => *bytes,
            _ => None,
        });
        stated.max()
    }

    /// Checks the structure of the disks in an OVA. Those beside a descriptor are files of their own, which may arrive later.
    pub(crate) fn inspect_members(&self, observe: Observer<'_>) -> Result<(), Error> {
        for name in self.images().filter(|_| self.files.archive.is_some()) {
            Source::inspect_window(&self.files.path.join(name), self.files.image(name)?, observe)?;
        }
        Ok(())
    }

    fn images(&self) -> impl Iterator<Item = &str> {
        self.plan.disks.iter().filter_map(|disk| match &disk.content {
            DiskContent::Image { file, .. } => Some(file.as_str()),
            _ => None,
        })
    }

    /// Compares a file with its digest in the manifest, if it has one.
    fn verify(&self, name: &str, mut file: Window, observe: Observer<'_>) -> Result<(), Error> {
        let Some(digest) = self.manifest.as_ref().and_then(|manifest| manifest.digest(name)) else {
            return Ok(());
        };
        let path = &self.files.path;
        let mut checksum = digest.algorithm.parse::<Algorithm>().map_err(|why| invalid(path, why))?.start();
        let mut buffer = vec![0; CHUNK_BYTES];
        while let read @ 1.. = file.read(&mut buffer).map_err(Error::file(path))? {
            checksum.update(&buffer[..read]);
            if observe(0.0).is_break() {
                return Err(Error::failed(path.display(), "the operation was cancelled"));
            }
        }
        if checksum.finish() == digest.hex {
            return Ok(());
        }
        let remedy = "download it again or, if it was edited on purpose, remove the .mf file";
        let reason =
            format!("'{}' does not have the manifest's {} digest; {remedy}", excerpt(name), digest.algorithm);
        Err(invalid(path, reason))
    }
}

impl Files {
    fn open(path: &Path) -> Result<Self, Error> {
        if !import::is_package(&path.to_string_lossy()) {
            return Err(invalid(path, "expected an .ova or .ovf file"));
        }
        let whole = open_regular(path, 0)?.ok_or_else(|| Error::Missing(path.display().to_string()))?;
        let is_archive = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("ova"));
        let archive = is_archive.then(|| Archive::index(&*whole.file, whole.bytes)).transpose();
        Ok(Self { archive: archive.map_err(|why| invalid(path, why))?, path: path.to_owned(), whole })
    }

    /// The descriptor's name and content.
    fn descriptor(&self) -> (String, Window) {
        match &self.archive {
            Some(Archive { descriptor, .. }) => (descriptor.name.clone(), self.member(descriptor)),
            None => {
                (self.path.file_name().unwrap_or_default().to_string_lossy().into_owned(), self.whole.clone())
            }
        }
    }

    fn manifest(&self) -> Result<Option<Manifest>, Error> {
        let Some(file) = self.companion("mf")? else { return Ok(None) };
        Manifest::parse(&self.text(file)?).map(Some).map_err(|why| invalid(&self.path, why))
    }

    /// The file with this extension that belongs to the descriptor.
    fn companion(&self, extension: &str) -> Result<Option<Window>, Error> {
        let Some(archive) = &self.archive else {
            return open_regular(&self.path.with_extension(extension), O_NOFOLLOW);
        };
        Ok(archive.files.iter().find(|file| file.has_extension(extension)).map(|file| self.member(file)))
    }

    /// The file of a disk.
    fn image(&self, name: &str) -> Result<Window, Error> {
        let shown = excerpt(name);
        let found = match &self.archive {
            Some(archive) => {
                archive.files.iter().find(|file| file.name == name).map(|file| self.member(file))
            }
            // Any other file would be copied into the guest as a raw image.
            None if FileId::of_file("local", FileType::Import, name).is_none()
                || import::is_package(name) =>
            {
                return Err(invalid(
                    &self.path,
                    format!("its disk '{shown}' does not have the extension of a disk image"),
                ));
            }
            None => open_regular(&self.path.with_file_name(name), O_NOFOLLOW)?,
        };
        let place = if self.archive.is_some() { "in the archive" } else { "beside the descriptor" };
        found.ok_or_else(|| invalid(&self.path, format!("its disk '{shown}' is missing; it must be {place}")))
    }

    fn member(&self, member: &Member) -> Window {
        Window { file: self.whole.file.clone(), offset: member.offset, bytes: member.bytes }
    }

    /// The start of a file: one byte more than its parser accepts.
    fn text(&self, file: Window) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::new();
        file.take(TEXT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(Error::file(&self.path))?;
        Ok(bytes)
    }
}

/// A whole regular file; `None` if it does not exist. Opening does not wait for a FIFO.
fn open_regular(path: &Path, flags: i32) -> Result<Option<Window>, Error> {
    let irregular = || invalid(path, "it is a link or a special file; replace it with a regular file");
    let file = match File::options().read(true).custom_flags(O_NONBLOCK | flags).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if error.raw_os_error() == Some(ELOOP) => return Err(irregular()),
        opened => opened.map_err(Error::file(path))?,
    };
    let metadata = file.metadata().map_err(Error::file(path))?;
    if !metadata.is_file() {
        return Err(irregular());
    }
    Ok(Some(Window { file: Arc::new(file), offset: 0, bytes: metadata.len() }))
}

fn invalid(path: &Path, reason: impl Display) -> Error {
    Error::Package { package: path.display().to_string(), reason: reason.to_string() }
}
