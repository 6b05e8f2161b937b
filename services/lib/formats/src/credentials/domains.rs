//! `domains.cfg`: the authentication realms, as a section config.

use crate::syntax::{section, text};

/// Whether a realm has the option `tfa`, which requires a second factor.
///
/// Proxmox VE ignores a header that follows no empty line, and adds its options to the section before. An option counts if it
/// belongs to the realm by either reading. In a malformed file it counts wherever it is.
#[must_use]
pub fn requires_factor(content: &[u8], realm: &str) -> bool {
    let text = String::from_utf8_lossy(content);
    let is_tfa = |key: &str| key.split(':').next() == Some("tfa");
    let lines: Vec<&str> = text::lines(&text).collect();
    let Some(sections) = section::parse(&text).ok().filter(|_| !lines.iter().any(text::has_bare_cr)) else {
        return text.split(['\n', '\r']).any(|line| is_tfa(section::setting(line).0));
    };
    let mut is_in_realm = false;
    sections.iter().any(|section| {
        let above = lines[..section.line() - 1].iter().rfind(|line| !line.trim_start().starts_with('#'));
        let is_joined = above.is_some_and(|line| !line.is_empty());
        // An unindented `tfa: type=oath` parses as a header.
        let is_option = is_tfa(&section.kind);
        is_in_realm = section.name == realm || is_in_realm && (is_joined || is_option);
        is_in_realm && (is_option || section.entries().any(|(key, _)| is_tfa(key)))
    })
}
