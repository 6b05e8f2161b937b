//! The manifest of a package: one line `SHA256(NAME)= HEX` for each file.

use quorate_formats::settings::excerpt;

use super::{PackageError, xml};

/// The digests of a package's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest(Vec<(String, Digest)>);

/// The expected digest of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Digest {
    /// `sha1`, `sha256` or `sha512`.
    pub algorithm: &'static str,
    /// Its lower-case hex digits.
    pub hex: String,
}

impl Manifest {
    /// Parses a manifest.
    ///
    /// # Errors
    /// [`PackageError`] for any line that is neither blank nor a digest.
    pub fn parse(bytes: &[u8]) -> Result<Self, PackageError> {
        let invalid = |line: &str| {
            PackageError(format!(
                "the manifest has the invalid line '{}'; expected SHA256(NAME)= DIGEST, or the same with SHA1 or SHA512",
                excerpt(line)
            ))
        };
        let text = xml::decode(bytes, "manifest")?;
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        lines.map(|line| entry(line).ok_or_else(|| invalid(line))).collect::<Result<_, _>>().map(Self)
    }

    /// The digest of a file, if it is listed.
    #[must_use]
    pub fn digest(&self, file: &str) -> Option<&Digest> {
        self.0.iter().find(|(name, _)| name == file).map(|(_, digest)| digest)
    }
}

fn entry(line: &str) -> Option<(String, Digest)> {
    let (algorithm, rest) = line.split_once('(')?;
    let (name, rest) = rest.rsplit_once(')')?;
    let hex = rest.trim_start().strip_prefix('=')?.trim_start().to_ascii_lowercase();
    // The names with a hyphen are those that OpenSSL 3 prints.
    let (algorithm, digits) = match algorithm.trim_end().to_ascii_uppercase().as_str() {
        "SHA1" => ("sha1", 40),
        "SHA256" | "SHA2-256" => ("sha256", 64),
        "SHA512" | "SHA2-512" => ("sha512", 128),
        _ => return None,
    };
    let is_valid = hex.len() == digits && hex.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_valid.then(|| (name.strip_prefix("./").unwrap_or(name).to_owned(), Digest { algorithm, hex }))
}
