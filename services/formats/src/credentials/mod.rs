//! The files that decide how a user authenticates. No error or finding quotes their secrets.
//!
//! | module | file |
//! |---|---|
//! | [`shadow`] | `priv/shadow.cfg` |
//! | [`tfa`] | `priv/tfa.cfg` |
//! | [`tokens`] | `priv/token.cfg` |
//! | [`domains`] | `domains.cfg` |

pub mod domains;
pub mod shadow;
pub mod tfa;
pub mod tokens;
