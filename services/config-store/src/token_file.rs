//! API tokens, which are stored in priv/token.cfg as `user secret`, one per line, as in Proxmox VE.

use config_store_core::Tree;
use quorate_formats::{credentials::tokens, paths::TOKEN_CFG};

use crate::status::QueryError;

/// Checks that the token is listed in the file.
pub(crate) fn verify(tree: &Tree, user: &str, secret: &str) -> Result<(), QueryError> {
    let is_word = |text: &str| !text.is_empty() && !text.contains(|c: char| c.is_whitespace() || c == '\0');
    if !is_word(user) || !is_word(secret) {
        return Err(QueryError::TokenInvalid);
    }
    let content = tree.lookup(TOKEN_CFG).map(|entry| entry.content().clone()).unwrap_or_default();
    if tokens::contains(&content, user, secret) { Ok(()) } else { Err(QueryError::TokenUnknown) }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use config_store_core::{Expect, Operation};

    use super::*;

    #[test]
    fn only_a_whole_line_is_a_token() {
        let mut tree = Tree::new();
        assert!(matches!(verify(&tree, "root@pam!a", "s1"), Err(QueryError::TokenUnknown)), "no file");
        let path = |text: &str| text.parse::<config_store_core::ConfigPath>().expect("a path");
        tree.apply(0, 1, &Operation::Mkdir { path: path("priv") }).expect("created");
        let content = Bytes::from_static(b"root@pam!a s1\nroot@pam!b s2");
        let put = Operation::Put { path: path(TOKEN_CFG), expect: Expect::Any, content };
        tree.apply(0, 1, &put).expect("written");

        assert!(verify(&tree, "root@pam!a", "s1").is_ok());
        assert!(verify(&tree, "root@pam!b", "s2").is_ok());
        for (user, secret) in [("root@pam!a", "s2"), ("root@pam!a", "s"), ("pam!a", "s1")] {
            assert!(matches!(verify(&tree, user, secret), Err(QueryError::TokenUnknown)), "{user} {secret}");
        }
        for (user, secret) in
            [("", "s1"), ("root@pam!a", ""), ("root@pam!a", "s1\nx"), ("a b", "c"), ("a\0", "c")]
        {
            assert!(matches!(verify(&tree, user, secret), Err(QueryError::TokenInvalid)), "{user} {secret}");
        }
    }
}
