//! The gRPC APIs of all daemons, generated from `proto/quorate/**.proto`.
//!
//! The comments in the `.proto` files are the reference manual. [`DESCRIPTORS`] holds the same in
//! machine-readable form for reflection; [`convert`] is the only place where generated messages
//! meet [`quorate_types`].

// The sizes of generated variants are what the messages say.
#![allow(clippy::large_enum_variant)]

mod codec;
pub mod convert;

/// Every file's descriptor, as an encoded `google.protobuf.FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Every method as `package.Service/Method`, and whether it streams in either direction.
pub const METHODS: &[(&str, bool)] = include!(concat!(env!("OUT_DIR"), "/methods.rs"));

/// Types that the APIs share.
pub mod types {
    /// Version 1.
    pub mod v1 {
        tonic::include_proto!("quorate.types.v1");
    }
}

/// membershipd: the ring and its process groups.
pub mod membership {
    /// Version 1.
    pub mod v1 {
        tonic::include_proto!("quorate.membership.v1");
    }
}

/// quorumd: votes.
pub mod quorum {
    /// Version 1.
    pub mod v1 {
        tonic::include_proto!("quorate.quorum.v1");
    }
}

/// configd: the config store.
pub mod config {
    /// Version 1.
    pub mod v1 {
        tonic::include_proto!("quorate.config.v1");
    }
}

/// gatewayd: logins; clusterd: the cluster life cycle and diagnostics.
pub mod gateway {
    /// Version 1.
    pub mod v1 {
        tonic::include_proto!("quorate.gateway.v1");
    }
}

/// gatewayd: tickets, users, API tokens and permissions.
pub mod access {
    /// Version 1.
    pub mod v1 {
        tonic::include_proto!("quorate.access.v1");
    }
}

/// clusterd: journaled procedures.
pub mod cluster {
    /// Version 1.
    pub mod v1 {
        tonic::include_proto!("quorate.cluster.v1");
    }
}

/// guestd: virtual machines and their storage.
pub mod guest {
    /// Version 1.
    pub mod v1 {
        tonic::include_proto!("quorate.guest.v1");
    }
}

/// guestd: resources and their usage.
pub mod usage {
    /// Version 1.
    pub mod v1 {
        tonic::include_proto!("quorate.usage.v1");
    }
}

/// guestd: the host's services, journal, disks and package updates.
pub mod system {
    /// Version 1.
    pub mod v1 {
        tonic::include_proto!("quorate.system.v1");
    }
}

/// migrationd: guest migration.
pub mod migration {
    /// Version 1.
    pub mod v1 {
        tonic::include_proto!("quorate.migration.v1");
    }
}

/// had: high availability of guests.
pub mod ha {
    /// Version 1.
    pub mod v1 {
        tonic::include_proto!("quorate.ha.v1");
    }
}

/// filterd: the firewall of a node and its guests.
pub mod firewall {
    /// Version 1.
    pub mod v1 {
        tonic::include_proto!("quorate.firewall.v1");
    }
}

/// gatewayd: the record and log of every long operation.
pub mod task {
    /// Request header of a long method. With the value [`ASYNC`], the call returns as soon as its task is under way.
    pub const MODE_HEADER: &str = "quorate-task";
    /// The only value of [`MODE_HEADER`].
    pub const ASYNC: &str = "async";
    /// Response header of a long method: the UPID of its task.
    pub const ID_HEADER: &str = "quorate-task-id";

    /// Version 1.
    pub mod v1 {
        tonic::include_proto!("quorate.task.v1");
    }
}
