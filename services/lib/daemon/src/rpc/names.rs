//! The names of spans, attributes and methods, in one place.
//!
//! Source: OpenTelemetry semantic conventions for RPC, 1.44 (release candidate). The status code is
//! called `rpc.response.status_code` in the releases 1.39 to 1.44; later drafts shorten it.

use std::{collections::HashMap, sync::LazyLock};

/// The RPC system: always `grpc`.
pub const SYSTEM: &str = "rpc.system.name";
/// The full method: `package.Service/Method`.
pub const METHOD: &str = "rpc.method";
/// The status code by name: `NOT_FOUND`.
pub const STATUS_CODE: &str = "rpc.response.status_code";
/// Set when the call failed: the name of the status code.
pub const ERROR_TYPE: &str = "error.type";
/// The label for unknown methods.
pub const OTHER: &str = "_OTHER";

/// The methods of health and reflection, in the form of [`quorate_proto::METHODS`].
const STANDARD_METHODS: [(&str, bool); 4] = [
    ("grpc.health.v1.Health/Check", false),
    ("grpc.health.v1.Health/Watch", true),
    ("grpc.reflection.v1.ServerReflection/ServerReflectionInfo", true),
    ("grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", true),
];

/// Every method that a node serves, and whether it streams.
static METHODS: LazyLock<HashMap<&str, bool>> =
    LazyLock::new(|| quorate_proto::METHODS.iter().copied().chain(STANDARD_METHODS).collect());

/// Whether a request's path names a method that streams in either direction.
#[must_use]
pub fn is_stream(path: &str) -> bool {
    path.strip_prefix('/').and_then(|method| METHODS.get(method)) == Some(&true)
}

/// The method that a request's path names, or [`OTHER`]: the number of labels stays bounded for any
/// client request.
#[must_use]
pub fn method_of(path: &str) -> &'static str {
    METHODS.get_key_value(path.trim_start_matches('/')).map_or(OTHER, |(method, _)| method)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn the_methods_are_those_of_the_descriptors() {
        let sets = [
            quorate_proto::DESCRIPTORS,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ];
        let mut count = 0;
        for file in sets.into_iter().flat_map(|set| FileDescriptorSet::decode(set).unwrap().file) {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    assert_eq!(method_of(&path), &path[1..]);
                    assert_eq!(is_stream(&path), method.client_streaming() || method.server_streaming());
                    count += 1;
                }
            }
        }
        assert_eq!(METHODS.len(), count);
    }

    #[test]
    fn the_names_are_those_of_the_conventions() {
        assert_eq!(
            [SYSTEM, METHOD, STATUS_CODE, ERROR_TYPE],
            ["rpc.system.name", "rpc.method", "rpc.response.status_code", "error.type"]
        );
    }

    #[test]
    fn methods_of_all_apis_are_known_and_others_are_not() {
        assert_eq!(
            method_of("/quorate.quorum.v1.QuorumService/GetStatus"),
            "quorate.quorum.v1.QuorumService/GetStatus"
        );
        assert_eq!(method_of("/grpc.health.v1.Health/Watch"), "grpc.health.v1.Health/Watch");
        assert_eq!(method_of("/quorate.quorum.v1.QuorumService/Guess"), OTHER);
        assert_eq!(method_of(""), OTHER);
    }
}
