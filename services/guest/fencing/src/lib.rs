//! Keeps a guest from running twice: guards, suspension, takeovers and stray guests.
