//! Copies the passwords, second factors and token secrets of new users. No message quotes a secret.

use std::collections::BTreeSet;

use quorate_formats::{
    credentials::{factors::FactorFile, shadow, tfa, tokens},
    paths::{SHADOW_CFG, TFA_CFG, TOKEN_CFG},
    syntax::{record::Record, text::lf_lines},
};

use crate::{Merge, content, text};

/// The credential files of both sides.
pub(crate) struct Credentials {
    /// The source's file, and this cluster's.
    shadows: [String; 2],
    /// `None` if the file cannot be edited.
    their_factors: Option<FactorFile>,
    our_factors: Option<FactorFile>,
    /// The source's users with a second factor; `None` if any may have one.
    with_factor: Option<BTreeSet<String>>,
    new_hashes: Vec<Record>,
    has_new_factors: bool,
}

impl Credentials {
    pub(crate) fn new(merge: &Merge<'_>) -> Self {
        Self {
            shadows: [merge.source, merge.here].map(|files| text(files, SHADOW_CFG).into_owned()),
            their_factors: FactorFile::parse(content(merge.source, TFA_CFG)),
            our_factors: FactorFile::parse(content(merge.here, TFA_CFG)),
            with_factor: tfa::users_with_factor(content(merge.source, TFA_CFG)),
            new_hashes: Vec::new(),
            has_new_factors: false,
        }
    }

    /// Whether a user has the same password hash on both sides, or none.
    pub(crate) fn has_same_password(&self, user: &str) -> bool {
        let [theirs, ours] = hashes(&self.shadows, user);
        theirs == ours
    }

    /// Copies a user's password and second factors, or neither. Credentials that are here already are accepted only if they are
    /// the source's, as after an interrupted merge.
    pub(crate) fn copy_user(&mut self, user: &str) -> Result<(), &'static str> {
        const STALE: &str = "a password or second factor for this name exists here";
        let (name, [theirs, ours]) = (shadow::name_of(user), hashes(&self.shadows, user));
        if ours.is_some() && ours != theirs {
            return Err(STALE);
        }
        if let (Some(source), Some(own)) = (&self.their_factors, &mut self.our_factors) {
            let (factors, existing) = (source.get(user), own.get(user));
            if factors != existing {
                if !existing.list().is_empty() {
                    return Err(STALE);
                }
                own.set(user, factors);
                self.has_new_factors = true;
            }
        } else if self.with_factor.as_ref().is_none_or(|users| users.contains(user)) {
            return Err(
                "its second factors cannot be copied, because priv/tfa.cfg is invalid or predates Proxmox VE 7.1",
            );
        }
        if let (Some(name), Some(hash), None) = (name, theirs, ours) {
            self.new_hashes.push(Record::new(&[name, hash]));
        }
        Ok(())
    }

    /// Writes the files that have changed.
    pub(crate) fn write(self, merge: &mut Merge<'_>) {
        if !self.new_hashes.is_empty() {
            merge.write(SHADOW_CFG, crate::users::appended(merge.current(SHADOW_CFG), &self.new_hashes));
        }
        if let Some(factors) = self.our_factors.filter(|_| self.has_new_factors) {
            merge.write(TFA_CFG, factors.print());
        }
    }
}

/// Copies the secret of an API token.
pub(crate) fn copy_token(merge: &mut Merge<'_>, id: &str) -> Result<(), &'static str> {
    let is_valid = |secret: &String| !secret.is_empty() && secret.bytes().all(|byte| byte.is_ascii_graphic());
    let secret =
        secret_in(content(merge.source, TOKEN_CFG), id).filter(is_valid).ok_or("it has no valid secret")?;
    match secret_in(merge.current(TOKEN_CFG), id) {
        Some(own) if own != secret => return Err("another secret for this name exists here"),
        Some(_) => {}
        None => merge.write(TOKEN_CFG, tokens::with_secret(merge.current(TOKEN_CFG), id, &secret)),
    }
    Ok(())
}

/// Whether an API token has the same secret on both sides, although one side may have hashed it.
pub(crate) fn has_same_secret(merge: &Merge<'_>, id: &str) -> bool {
    let [theirs, ours] =
        [merge.source, merge.here].map(|files| secret_in(&tokens::all_hashed(content(files, TOKEN_CFG)), id));
    theirs == ours
}

fn secret_in(file: &[u8], id: &str) -> Option<String> {
    lf_lines(&String::from_utf8_lossy(file))
        .find_map(|line| Some(line.strip_prefix(id)?.strip_prefix(' ')?.to_owned()))
}

fn hashes<'a>(shadows: &'a [String; 2], user: &str) -> [Option<&'a str>; 2] {
    shadows.each_ref().map(|file| shadow::hash_of(file, shadow::name_of(user)?))
}
