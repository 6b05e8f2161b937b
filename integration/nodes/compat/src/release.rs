//! Where the recordings and the programs of a release are.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::nodes::host;

const CRATE: &str = env!("CARGO_MANIFEST_DIR");

/// A released commit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    /// Its abbreviated hash, which is also the name of its directory in `releases/`.
    pub commit: String,
}

impl Release {
    /// Release 0.1.0.
    #[must_use]
    pub fn first() -> Self {
        Self { commit: "709f926".into() }
    }

    /// Release 0.2.1, whose interfaces are kept and from which a rolling upgrade works.
    #[must_use]
    pub fn previous() -> Self {
        Self { commit: "bad2408".into() }
    }

    /// Whether it is 0.1.0, which had no REST API, tasks, jobs or permissions.
    #[must_use]
    pub fn is_first(&self) -> bool {
        *self == Self::first()
    }

    /// All recorded releases, or only the one whose commit is in `QUORATE_RELEASE`; there is at least one.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let entries = fs::read_dir(Path::new(CRATE).join("releases")).expect("releases/ exists");
        let names = entries.map(|entry| entry.expect("an entry").file_name());
        let mut all: Vec<Self> = names.map(|name| Self { commit: name.to_string_lossy().into() }).collect();
        assert!(!all.is_empty(), "no release is recorded");
        if let Ok(commit) = std::env::var("QUORATE_RELEASE") {
            let selected = Self { commit };
            assert!(all.contains(&selected), "QUORATE_RELEASE is {selected:?}, expected one of {all:?}");
            return vec![selected];
        }
        all.sort();
        all
    }

    /// The directory of its recordings.
    #[must_use]
    pub fn dir(&self) -> PathBuf {
        Path::new(CRATE).join("releases").join(&self.commit)
    }

    /// The directory of its programs, which are built on first use.
    #[must_use]
    pub fn programs(&self) -> PathBuf {
        host(Command::new(Path::new(CRATE).join("build-release")).arg(&self.commit)).trim_end().into()
    }

    /// Unpacks its sources into an existing directory.
    pub fn export_sources(&self, dir: &Path) {
        let archive = dir.join("sources.tar");
        host(
            Command::new("git")
                .current_dir(checkout())
                .args(["archive", "-o"])
                .arg(&archive)
                .arg(&self.commit),
        );
        host(Command::new("tar").current_dir(dir).arg("-xf").arg(&archive));
    }
}

/// The top directory of this checkout.
#[must_use]
pub fn checkout() -> &'static Path {
    Path::new(CRATE).ancestors().nth(3).expect("this crate is three levels below the top")
}

/// The directory of the programs under test.
#[must_use]
pub fn current_programs() -> PathBuf {
    playground::bin_dir().expect("the test knows its own path")
}
