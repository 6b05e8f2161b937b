//! `qm create --archive`.

use quorate_proto::guest::v1 as api;
use serde_json::json;

use super::entries::Entries;
use crate::{
    archive::{archive, follow},
    client::Client,
    error::Error,
    exit::Exit,
    output::Output,
};

/// Restores a VM. The configuration keys among `options` replace those of the archive.
pub(super) async fn restore(
    vmid: u32,
    source: &str,
    mut options: Entries,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let invalid = |problem: &str| Error::Parameters(vec![problem.to_owned()]);
    if vmid == 0 || source == "-" {
        return Err(invalid("--archive needs a VM ID and a file; 'qmrestore - ID' reads standard input"));
    }
    let kib = options.take("bwlimit").map_or(Ok(0), |limit| limit.parse::<u64>());
    let unique = options.take_optional_flag("unique")?;
    let request = api::RestoreRequest {
        vmid,
        archive: archive(source)?,
        storage: options.take("storage").unwrap_or_default(),
        unique: unique == Some(true),
        keep_identity: unique == Some(false),
        force: options.take_flag("force")?,
        bytes_per_second: kib
            .map_err(|_| invalid("--bwlimit: expected a number of KiB/s"))?
            .saturating_mul(1024),
        pool: options.take("pool").unwrap_or_default(),
        start: options.start,
        entries: options.set,
        ..Default::default()
    };
    let responses = client.archives().restore(request).await.map_err(client.failure())?.into_inner();
    let read = |response: api::RestoreResponse| (response.event, (response.vmid != 0).then_some(()));
    follow(client, vmid, responses, read, out).await?;
    out.line(&json!({ "event": "restored", "vmid": vmid }), || format!("INFO: restored VM {vmid}"))?;
    Ok(Exit::Success)
}
