//! Compiles the `.proto` files without an installed `protoc`, and keeps their descriptors for reflection.

use std::{env, fs, path::PathBuf};

use prost::Message as _;

const FILES: &[&str] = &[
    "quorate/usage/v1/usage.proto",
    "quorate/types/v1/types.proto",
    "quorate/access/v1/permission.proto",
    "quorate/access/v1/ticket.proto",
    "quorate/access/v1/realm.proto",
    "quorate/access/v1/user.proto",
    "quorate/membership/v1/membership.proto",
    "quorate/quorum/v1/quorum.proto",
    "quorate/config/v1/config.proto",
    "quorate/config/v1/status.proto",
    "quorate/config/v1/history.proto",
    "quorate/gateway/v1/gateway.proto",
    "quorate/migration/v1/migration.proto",
    "quorate/gateway/v1/diagnostics.proto",
    "quorate/gateway/v1/access.proto",
    "quorate/guest/v1/guest.proto",
    "quorate/ha/v1/ha.proto",
    "quorate/ha/v1/maintenance.proto",
    "quorate/ha/v1/mover.proto",
    "quorate/ha/v1/placement.proto",
    "quorate/firewall/v1/firewall.proto",
    "quorate/guest/v1/backup.proto",
    "quorate/guest/v1/archive.proto",
    "quorate/guest/v1/container.proto",
    "quorate/guest/v1/console.proto",
    "quorate/access/v1/console_ticket.proto",
    "quorate/guest/v1/storage.proto",
    "quorate/guest/v1/job.proto",
    "quorate/guest/v1/catalog.proto",
    "quorate/cluster/v1/procedure.proto",
    "quorate/cluster/v1/link.proto",
    "quorate/cluster/v1/network.proto",
    "quorate/cluster/v1/node.proto",
    "quorate/cluster/v1/qdevice.proto",
    "quorate/cluster/v1/ssh_key.proto",
    "quorate/cluster/v1/restore.proto",
    "quorate/cluster/v1/recovery.proto",
    "quorate/cluster/v1/evacuation.proto",
    "quorate/cluster/v1/update.proto",
    "quorate/cluster/v1/floating_address.proto",
    "quorate/config/v1/replication.proto",
    "quorate/task/v1/task.proto",
    "quorate/system/v1/system.proto",
    "quorate/cluster/v1/host.proto",
    "quorate/cluster/v1/certificate.proto",
    "quorate/cluster/v1/acme.proto",
    "quorate/guest/v1/hold.proto",
    "quorate/guest/v1/pull.proto",
    "quorate/cluster/v1/notification.proto",
    "quorate/guest/v1/replication.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=quorate");
    let descriptors = protox::compile(FILES, ["."])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let mut methods = Vec::new();
    for file in &descriptors.file {
        for service in &file.service {
            for method in &service.method {
                let name = format!("{}.{}/{}", file.package(), service.name(), method.name());
                methods.push((name, method.client_streaming() || method.server_streaming()));
            }
        }
    }
    fs::write(out.join("methods.rs"), format!("&{methods:?}"))?;
    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::codec::SizedCodec")
        .compile_fds(descriptors)?;
    Ok(())
}
