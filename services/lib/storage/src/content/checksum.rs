//! Checksums of uploads and downloads.

use std::str::FromStr;

use sha2::{Digest as _, digest::DynDigest};

/// A hash function.
#[derive(Debug, Clone, Copy)]
pub struct Algorithm {
    name: &'static str,
    new: fn() -> Box<dyn DynDigest + Send>,
}

const ALGORITHMS: [Algorithm; 6] = [
    Algorithm { name: "md5", new: || Box::new(md5::Md5::new()) },
    Algorithm { name: "sha1", new: || Box::new(sha1::Sha1::new()) },
    Algorithm { name: "sha224", new: || Box::new(sha2::Sha224::new()) },
    Algorithm { name: "sha256", new: || Box::new(sha2::Sha256::new()) },
    Algorithm { name: "sha384", new: || Box::new(sha2::Sha384::new()) },
    Algorithm { name: "sha512", new: || Box::new(sha2::Sha512::new()) },
];

/// A running checksum.
pub struct Checksum(Box<dyn DynDigest + Send>);

impl Algorithm {
    /// Its name, such as `sha256`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.name
    }

    /// Starts a checksum.
    #[must_use]
    pub fn start(self) -> Checksum {
        Checksum((self.new)())
    }

    /// A checksum as [`Checksum::finish`] returns it.
    ///
    /// # Errors
    /// The expected form, if the text is not a checksum of this algorithm.
    pub fn normalize(self, checksum: &str) -> Result<String, String> {
        let digits = (self.new)().output_size() * 2;
        if checksum.len() == digits && checksum.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(checksum.to_ascii_lowercase());
        }
        Err(format!("expected {digits} hex digits for {}", self.name))
    }
}

impl FromStr for Algorithm {
    type Err = String;

    /// An empty name is `sha256`.
    fn from_str(name: &str) -> Result<Self, String> {
        let name = if name.is_empty() { "sha256" } else { name };
        let found = ALGORITHMS.into_iter().find(|algorithm| algorithm.name.eq_ignore_ascii_case(name));
        found.ok_or_else(|| format!("expected one of {}", ALGORITHMS.map(Self::name).join(", ")))
    }
}

impl Checksum {
    /// Adds data.
    pub fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    /// The checksum in lower-case hex digits.
    #[must_use]
    pub fn finish(self) -> String {
        data_encoding::HEXLOWER.encode(&self.0.finalize())
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn every_algorithm_agrees_with_coreutils() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "abcdef").unwrap();
        for algorithm in ALGORITHMS {
            let output = Command::new(format!("{}sum", algorithm.name())).arg(file.path()).output().unwrap();
            let expected =
                String::from_utf8(output.stdout).unwrap().split(' ').next().unwrap().to_uppercase();
            let mut checksum = algorithm.start();
            checksum.update(b"abc");
            checksum.update(b"def");
            assert_eq!(Ok(checksum.finish()), algorithm.normalize(&expected));
            assert!(algorithm.normalize(&expected[1..]).is_err());
        }
        assert_eq!("".parse::<Algorithm>().unwrap().name(), "sha256");
        assert!("crc32".parse::<Algorithm>().is_err());
    }
}
