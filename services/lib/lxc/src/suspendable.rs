//! The record by which guestd permits a guard to suspend a container instead of killing it.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use crate::ContainerFiles;

const HEADER: &str = "format 1";

/// A container whose writable file systems are all locked images, and whose only network devices are veth pairs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Suspendable {
    /// Those images, with all links resolved. No path contains a line break.
    pub images: Vec<PathBuf>,
    /// The host's ends of the veth pairs.
    pub links: Vec<String>,
}

impl Suspendable {
    /// The record in a run directory; `None` if there is none that this release can read.
    #[must_use]
    pub fn load(directory: &Path) -> Option<Self> {
        Self::parse(&fs::read_to_string(ContainerFiles(directory).suspendable()).ok()?)
    }

    /// Writes the record, before the container has a guard.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(&self, directory: &Path) -> io::Result<()> {
        fs::write(ContainerFiles(directory).suspendable(), self.print())
    }

    fn parse(text: &str) -> Option<Self> {
        let (mut lines, mut record) = (text.lines(), Self::default());
        lines.next().filter(|line| *line == HEADER)?;
        for line in lines {
            match line.split_once(' ')? {
                ("image", path) => record.images.push(path.into()),
                ("link", name) => record.links.push(name.to_owned()),
                _ => return None,
            }
        }
        Some(record)
    }

    fn print(&self) -> String {
        let images = self.images.iter().map(|path| format!("image {}\n", path.display()));
        let links = self.links.iter().map(|name| format!("link {name}\n"));
        std::iter::once(format!("{HEADER}\n")).chain(images).chain(links).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_a_later_one_permits_nothing() {
        let text = include_str!("../tests/data/suspendable-v1.txt");
        let record = Suspendable {
            images: vec!["/mnt/pve/my nas/images/100/vm-100-disk-0.raw".into()],
            links: vec!["veth100i0".to_owned()],
        };
        assert_eq!((record.print().as_str(), Suspendable::parse(text)), (text, Some(record)));
        for other in [text.replace("format 1", "format 2"), format!("{text}device a\n"), String::new()] {
            assert_eq!(Suspendable::parse(&other), None, "{other}");
        }
    }
}
