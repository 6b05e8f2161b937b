//! `pvecm pull --config`: passes the files that guestd reads from the source to clusterd, which merges them.

use quorate_proto::{
    cluster::v1::{
        BackupFormat, PlanRestoreRequest, RestoreOptions,
        plan_restore_request::{End, File, Part},
        restore_service_client::RestoreServiceClient,
    },
    guest::v1::{PullSource, ReadPullConfigRequest, pull_service_client::PullServiceClient},
};

use super::{backup::SNAPSHOT_TIMEOUT, plan::Plan, restore::review};
use crate::{client::Client, error::Error, output::Output};

pub(in crate::pvecm) async fn run(
    source: PullSource,
    dry_run: bool,
    force: bool,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let request = client.slow_request(ReadPullConfigRequest { source: Some(source) }, SNAPSHOT_TIMEOUT);
    let mut files = PullServiceClient::new(client.channel()).read_pull_config(request).await?.into_inner();
    let options =
        RestoreOptions { format: BackupFormat::FilesToMerge.into(), dry_run, ..RestoreOptions::default() };
    let mut parts = vec![Part::Options(options)];
    while let Some(file) = files.message().await? {
        parts.push(Part::File(File { path: file.path, content: file.content }));
    }
    parts.push(Part::End(End {}));
    let requests: Vec<_> = parts.into_iter().map(|part| PlanRestoreRequest { part: Some(part) }).collect();
    let request = client.slow_request(tokio_stream::iter(requests), SNAPSHOT_TIMEOUT);
    let pages = RestoreServiceClient::new(client.channel()).plan_restore(request).await?.into_inner();
    let plan = Plan::receive(pages).await?.ok_or(Error::Incomplete("the plan"))?;
    review(plan, Plan::merge_text, dry_run, force, client, out).await
}
