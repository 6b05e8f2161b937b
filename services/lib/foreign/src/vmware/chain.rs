//! The files that make up one disk: a flat base, and a delta for each snapshot.

use super::{DatastorePath, Error, descriptor::Descriptor};

/// The most files in a chain, as on ESXi. It also ends a chain that loops.
const LAYERS_MAX: usize = 256;

/// Follows a disk's descriptors from the newest to the base. The caller reads each one that is [wanted](Self::wanted).
#[derive(Debug, Clone)]
pub struct Chain {
    /// The next descriptor, and the content ID that its child expects.
    wanted: Option<(DatastorePath, Option<u32>)>,
    /// The newest comes first.
    layers: Vec<Layer>,
}

/// One file of a disk's data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layer {
    /// Its path on the source.
    pub file: DatastorePath,
    /// Its format.
    pub format: LayerFormat,
    /// The size of the disk, which all layers of a chain share.
    pub disk_bytes: u64,
}

/// The format of a [`Layer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LayerFormat {
    /// A raw image, which is the base of every chain.
    Flat,
    /// A snapshot's delta on VMFS 5 or NFS.
    VmfsSparse,
    /// A snapshot's delta on VMFS 6.
    SeSparse,
}

impl Chain {
    /// Begins at the descriptor that the `.vmx` file names.
    #[must_use]
    pub fn new(descriptor: DatastorePath) -> Self {
        Self { wanted: Some((descriptor, None)), layers: Vec::new() }
    }

    /// The descriptor to read next, until the base is reached.
    #[must_use]
    pub fn wanted(&self) -> Option<&DatastorePath> {
        self.wanted.as_ref().map(|(path, _)| path)
    }

    /// Takes the content of the wanted descriptor.
    ///
    /// # Errors
    /// If it is invalid, unsupported, or not the parent of the previous one. The chain is then unchanged.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let Some((path, expected_id)) = &self.wanted else { return Ok(()) };
        let descriptor = Descriptor::parse(path, bytes).map_err(|reason| Error::new(path, reason))?;
        let Descriptor { content_id, parent, layer } = descriptor;
        let broken = |cause: String| {
            let remedy = "check it with 'vmkfstools -e', and consolidate the VM's snapshots";
            Err(Error::new(path, format!("the chain of snapshots is broken, because {cause}; {remedy}")))
        };
        if let Some(expected) = expected_id.filter(|expected| *expected != content_id) {
            return broken(format!(
                "this disk has CID {content_id:08x}, and its child expects {expected:08x}"
            ));
        }
        if let Some(child) = self.layers.last().filter(|child| child.disk_bytes != layer.disk_bytes) {
            return broken(format!(
                "this disk has {} bytes, and its child {}",
                layer.disk_bytes, child.disk_bytes
            ));
        }
        if self.layers.len() == LAYERS_MAX || self.layers.iter().any(|child| child.file == layer.file) {
            return broken(format!("it loops, or has more than {LAYERS_MAX} files"));
        }
        self.layers.push(layer);
        self.wanted = parent.map(|(path, id)| (path, Some(id)));
        Ok(())
    }

    /// The layers in the order in which they are written to a copy: the base first. It is empty while a descriptor is wanted.
    #[must_use]
    pub fn into_layers(self) -> Vec<Layer> {
        if self.wanted.is_some() { Vec::new() } else { self.layers.into_iter().rev().collect() }
    }
}
