//! `domains.cfg`: the authentication realms, as a section config.

use crate::{
    settings::{DOMAINS, Support},
    syntax::{section, text},
    users::REALM,
};

/// Whether the realm `pve` has a rejected option, which is a required second factor.
///
/// Proxmox VE ignores a header that follows no empty line, and adds its options to the section before. An option counts if it
/// belongs to the realm by either reading. In a malformed file it counts wherever it is.
#[must_use]
pub fn requires_factor(content: &[u8]) -> bool {
    let text = String::from_utf8_lossy(content);
    let is_rejected =
        |key: &str| DOMAINS.keys.support(key.split(':').next().unwrap_or_default(), "") == Support::Rejected;
    let lines: Vec<&str> = text::lines(&text).collect();
    let Some(sections) = section::parse(&text).ok().filter(|_| !lines.iter().any(text::has_bare_cr)) else {
        return text.split(['\n', '\r']).any(|line| is_rejected(section::setting(line).0));
    };
    let mut is_in_realm = false;
    sections.iter().any(|section| {
        let above = lines[..section.line() - 1].iter().rfind(|line| !line.trim_start().starts_with('#'));
        let is_joined = above.is_some_and(|line| !line.is_empty());
        // An unindented `tfa: type=oath` parses as a header.
        let is_option = is_rejected(&section.kind);
        is_in_realm = section.name == REALM || is_in_realm && (is_joined || is_option);
        is_in_realm && (is_option || section.entries().any(|(key, _)| is_rejected(key)))
    })
}
