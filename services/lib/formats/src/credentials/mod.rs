//! The files that decide how a user authenticates. No error or finding quotes their secrets.
//!
//! | module | file |
//! |---|---|
//! | [`shadow`] | `priv/shadow.cfg` |
//! | [`tfa`], [`factors`], [`totp`] | `priv/tfa.cfg`: who has a second factor; reading and editing them; TOTP URIs |
//! | [`tokens`] | `priv/token.cfg` |
//! | [`domains`] | `domains.cfg` |
//! | [`secrets`] | the secrets in files outside `priv/` |

pub mod domains;
pub mod factors;
pub mod secrets;
pub mod shadow;
pub mod tfa;
pub mod tokens;
pub mod totp;
