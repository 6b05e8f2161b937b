//! `qm importovf` and `qm import`: a new VM from an OVA or an OVF descriptor.

use std::collections::BTreeMap;

use quorate_formats::{guest::keys, syntax::property};
use quorate_proto::guest::v1::{self as api, content_service_client::ContentServiceClient};

use super::{
    config::{IMPORT, send_create},
    disk::absolute_source,
    entries,
    shared::MACHINE,
};
use crate::{
    client::Client,
    error::Error,
    output::{Output, warn},
};

/// The keys whose product is the number of CPUs. `smp` is the older name of `sockets`.
const TOPOLOGY: [&str; 3] = ["cores", "sockets", "smp"];

/// Create a VM from an OVA or an OVF descriptor.
///
/// The VM gets the appliance's CPUs, memory, firmware, disks and NICs. A warning names whatever is changed or left behind.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  qm importovf 200 erp.ova local --dryrun
  qm importovf 200 erp.ovf local --bridge vmbr0 --format qcow2
  qm importovf 201 local:import/router.ova local --bridge WAN=vmbr0 --bridge LAN=vmbr1 --memory 4096")]
pub(crate) struct ImportOvfArgs {
    /// VM ID: 100 to 999999999, unique in the cluster
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    vmid: u32,
    /// The .ova or .ovf file: a path on the node, or STORAGE:import/NAME
    manifest: String,
    /// Storage for the disks
    storage: String,
    #[command(flatten)]
    options: Options,
}

/// Create a VM from an OVA or an OVF descriptor; the same as `qm importovf`, with --storage STORAGE.
#[derive(Debug, clap::Args)]
pub(crate) struct ImportArgs {
    /// VM ID: 100 to 999999999, unique in the cluster
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    vmid: u32,
    /// The .ova or .ovf file: a path on the node, or STORAGE:import/NAME
    source: String,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, clap::Args)]
struct Options {
    /// --bridge [NETWORK=]BRIDGE connects all NICs, or those of one network; --format raw|qcow2; --dryrun prints the configuration and creates nothing; --start, --pool POOL and --KEY VALUE are those of `qm create`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    options: Vec<String>,
}

pub(super) async fn import_ovf(
    args: ImportOvfArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let ImportOvfArgs { vmid, manifest, storage, mut options } = args;
    options.options.splice(..0, ["--storage".to_owned(), storage]);
    import(ImportArgs { vmid, source: manifest, options }, client, out).await
}

pub(super) async fn import(args: ImportArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut given = entries::read(&args.options.options)?.for_new_guest()?;
    let is_dry_run = given.take_flag("dryrun")?;
    let storage = given.take("storage").filter(|storage| !storage.is_empty());
    let mut request = api::GetImportMetadataRequest {
        source: absolute_source(&args.source),
        storage: storage
            .ok_or_else(|| Error::invalid("--storage is required: it names the storage for the disks"))?,
        format: given.take("format").unwrap_or_default(),
        ..Default::default()
    };
    for option in given.set.extract_if(.., |entry| entry.key == "bridge") {
        match option.value.rsplit_once('=') {
            Some((network, bridge)) => _ = request.bridges.insert(network.to_owned(), bridge.to_owned()),
            None => request.bridge = option.value,
        }
    }
    let mut contents = ContentServiceClient::new(client.channel());
    let mut metadata = contents.get_import_metadata(client.storage_request(request)).await?.into_inner();
    metadata.entries.retain(|entry| !given.set.iter().any(|own| replaces(&own.key, &entry.key)));
    print_warnings(&metadata);
    given.set.splice(..0, metadata.entries);
    let create = given.into_create(MACHINE, args.vmid);
    if !is_dry_run {
        return send_create(create, IMPORT, &client.with_new_deadline(), out).await;
    }
    for api::ConfigEntry { key, value } in &create.entries {
        keys::check(key, value).map_err(|why| Error::invalid(why.to_string()))?;
    }
    let config: BTreeMap<String, String> =
        create.entries.into_iter().map(|entry| (entry.key, entry.value)).collect();
    out.answer(&config, || {
        config.iter().map(|(key, value)| format!("{key}: {}\n", value.replace('\n', "\\n"))).collect()
    })
}

/// Whether an option replaces a key of the descriptor. The CPU topology is replaced as a whole, because the descriptor's
/// other factor would multiply the requested number.
fn replaces(option: &str, key: &str) -> bool {
    option == key || TOPOLOGY.contains(&option) && TOPOLOGY.contains(&key)
}

/// Prints the warnings of the node, and one for each NIC without a bridge.
fn print_warnings(metadata: &api::GetImportMetadataResponse) {
    let value = |key: &str| metadata.entries.iter().find(|entry| entry.key == key).map(|entry| &entry.value);
    for warning in &metadata.warnings {
        warn(&warning.message);
    }
    for api::ImportedNic { key, network, .. } in &metadata.nics {
        if value(key).is_some_and(|value| property::find(value, "bridge").is_none()) {
            warn(format!(
                "{key}, of the network '{network}', has no bridge and is disconnected; --bridge connects it"
            ));
        }
    }
}
