//! The errors of membershipd and their mapping to gRPC.

use std::{borrow::Cow, io, net::SocketAddr, path::PathBuf};

use quorate_types::Reason;
use tonic::{Code, Status};

/// An error of membershipd.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// corosync.conf or node.toml is not usable.
    #[error("configuration is not usable, {state}")]
    Config {
        /// The resulting state of the daemon.
        state: &'static str,
        /// The error, with file, line and key.
        #[source]
        source: crate::config::ConfigError,
    },
    /// The ring's address cannot be bound.
    #[error("cannot bind the ring to UDP {address}; {way_out}")]
    Bind {
        /// Address and port.
        address: SocketAddr,
        /// The suggested remedy.
        way_out: &'static str,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The ring's links cannot be set up as configured.
    #[error("the links of the ring cannot be set up")]
    Links(#[source] membership_core::knet::ConfigError),
    /// The key of the ring cannot be used.
    #[error(
        "cannot protect ring traffic as configured in corosync.conf (secauth, crypto_cipher, crypto_hash, keyfile)"
    )]
    Crypto(#[source] membership_core::knet::CryptoError),
    /// The ring id file cannot be read or written.
    #[error("cannot store the ring ID in {path}")]
    RingId {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The daemon's state directory cannot be made.
    #[error("cannot create the state directory {path}")]
    StateDir {
        /// The directory.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The ring's thread cannot be started.
    #[error("cannot start the ring's thread")]
    Thread(#[source] io::Error),
    /// The socket that the ring's thread serves cannot be made.
    #[error(transparent)]
    GroupsSocket(quorate_daemon::listen::ListenError),
    /// The ring's thread has ended.
    #[error("the ring has stopped")]
    Stopped,
    /// This node is not part of a cluster, or has left the ring.
    #[error("this node has no ring: {0}")]
    NoRing(Cow<'static, str>),
    /// The group name is empty or too long.
    #[error("invalid group name: expected 1 to 128 bytes, got {0}")]
    GroupName(usize),
    /// A message is larger than the ring takes.
    #[error("the message has {length} bytes, at most {max} are allowed")]
    MessageTooLong {
        /// Its size in bytes.
        length: usize,
        /// The most that is allowed.
        max: usize,
    },
    /// A stream did not begin as it must, or an enum is not set.
    #[error("{0}")]
    Protocol(&'static str),
    /// The member did not read its events for too long.
    #[error("events were not read fast enough: {0} batches are waiting")]
    SlowReader(usize),
    /// The service cannot be attached.
    #[error("service {0} cannot be attached; only votequorum (5) can")]
    NotAttachable(u32),
    /// Another engine has attached itself in place of this one.
    #[error("another engine has attached to service {0}")]
    Replaced(u16),
    /// The ring rejected a message.
    #[error("the ring rejected the message: {0}")]
    Rejected(String),
}

impl Error {
    /// The reason that clients see and may rely on.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::Config { .. } => Reason::ConfigInvalid,
            Self::Bind { .. } => Reason::AddressNotUsable,
            Self::Links(_) => Reason::LinksNotUsable,
            Self::Crypto(_) => Reason::KeyNotUsable,
            Self::RingId { .. } => Reason::RingIdNotStored,
            Self::StateDir { .. } => Reason::StateDirectoryNotUsable,
            Self::Thread(_) | Self::GroupsSocket(_) => Reason::ThreadNotStarted,
            Self::Stopped => Reason::Stopped,
            Self::NoRing(_) => Reason::NoRing,
            Self::GroupName(_) => Reason::GroupNameInvalid,
            Self::MessageTooLong { .. } => Reason::MessageTooLong,
            Self::Protocol(_) => Reason::StreamProtocol,
            Self::SlowReader(_) => Reason::SlowReader,
            Self::NotAttachable(_) => Reason::ServiceNotAttachable,
            Self::Replaced(_) => Reason::ServiceReplaced,
            Self::Rejected(_) => Reason::RingRefused,
        }
    }

    fn code(&self) -> Code {
        match self {
            Self::Config { .. } | Self::Bind { .. } | Self::Links(_) | Self::Crypto(_) => {
                Code::FailedPrecondition
            }
            Self::RingId { .. } | Self::StateDir { .. } | Self::Thread(_) | Self::GroupsSocket(_) => {
                Code::Internal
            }
            Self::Stopped | Self::NoRing(_) => Code::Unavailable,
            Self::GroupName(_) | Self::MessageTooLong { .. } | Self::Protocol(_) | Self::NotAttachable(_) => {
                Code::InvalidArgument
            }
            Self::SlowReader(_) | Self::Rejected(_) => Code::ResourceExhausted,
            Self::Replaced(_) => Code::Aborted,
        }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        quorate_daemon::status::error(
            error.code(),
            error.reason(),
            quorate_daemon::telemetry::chain(&error),
            std::iter::empty::<(String, String)>(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_carries_its_reason_in_its_status() {
        let address = "127.0.0.1:5405".parse().expect("address");
        let io = || io::Error::from(io::ErrorKind::AddrInUse);
        let errors = [
            Error::Bind { address, way_out: "choose another port", source: io() },
            Error::RingId { path: PathBuf::from("ringid_1"), source: io() },
            Error::Thread(io()),
            Error::Stopped,
            Error::NoRing("it is not part of a cluster".into()),
            Error::GroupName(0),
            Error::MessageTooLong { length: 2, max: 1 },
            Error::Protocol("the first message must be join"),
            Error::SlowReader(9),
            Error::NotAttachable(2),
            Error::Replaced(5),
            Error::Rejected("the queue is full".to_owned()),
        ];
        for error in errors {
            let reason = error.reason();
            let status = Status::from(error);
            assert_eq!(quorate_daemon::status::reason_of(&status), Some(reason));
            assert_ne!(status.code(), Code::Unknown, "{reason}");
        }
    }
}
