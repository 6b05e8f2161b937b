//! The write path for all callers: membershipd validates a new corosync.conf, a span starts whose context is propagated
//! with the operation, and the write goes to the driver.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use config_store_core::{Applied, Operation, OperationError, RequestId};
use corosync_conf::ClusterConf;
use quorate_daemon::{
    client::{self, DaemonChannel},
    trace_context,
};
use quorate_formats::{limits, paths::LIMITS_CFG};
use quorate_proto::{
    config::v1::{Change, Entry},
    membership::v1::{CheckConfigurationRequest, membership_service_client::MembershipServiceClient},
};
use tonic::Code;
use tracing::{Instrument as _, Span};

use crate::{
    conf_guard::COROSYNC_CONF,
    convert,
    error::Error,
    handle::{ReplicaHandle, Write},
    read,
    view::View,
};

/// Timeout for membershipd to validate a corosync.conf, including host name resolution.
const CHECK_DEADLINE: Duration = Duration::from_secs(5);

/// The metadata of a write request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteContext<'a> {
    /// Identifies it across retries.
    pub(crate) id: RequestId,
    /// The deadline for the response.
    pub(crate) deadline: Instant,
    /// The caller's identity; empty if unknown.
    pub(crate) caller: &'a str,
}

/// Performs writes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Committer {
    replica: ReplicaHandle,
    view: View,
    membership: DaemonChannel,
}

impl Committer {
    pub(crate) fn new(replica: ReplicaHandle, view: View, membership: DaemonChannel) -> Self {
        Self { replica, view, membership }
    }

    /// Performs one write.
    pub(crate) async fn commit(
        &self,
        operation: Operation,
        context: WriteContext<'_>,
    ) -> Result<(Applied, Option<Entry>), Error> {
        let (write, span) = self.prepare(operation, context).await?;
        self.replica.write(write).instrument(span).await
    }

    /// Waits until the view has every write that was acknowledged before.
    pub(crate) async fn barrier(&self, deadline: Instant) -> Result<(), Error> {
        self.replica.barrier(deadline).await
    }

    /// Performs a transaction. See [`config_store_core::OperationRequest::sync_deadline`].
    pub(crate) async fn transact(
        &self,
        operation: Operation,
        context: WriteContext<'_>,
        sync_deadline: Option<Instant>,
    ) -> Result<(Applied, Vec<Change>), Error> {
        let (write, span) = self.prepare(operation, context).await?;
        self.replica.transact(Write { sync_deadline, ..write }).instrument(span).await
    }

    /// Validates a write and starts the span whose context is propagated to every node.
    async fn prepare(&self, operation: Operation, context: WriteContext<'_>) -> Result<(Write, Span), Error> {
        let WriteContext { id, deadline, caller } = context;
        if let Some(content) = self.new_content(&operation, LIMITS_CFG) {
            limits::check_line_ends(&content).map_err(|error| Error::Entry(OperationError::Limits(error)))?;
        }
        self.check_conf(&operation, deadline).await?;
        let span = tracing::info_span!("config.commit", otel.kind = "producer", operation = operation.name(), path = %operation.path());
        let trace = trace_context::of(&span).and_then(|text| convert::trace_context(&text));
        Ok((Write { id, operation, caller: caller.to_owned(), trace, deadline, sync_deadline: None }, span))
    }

    /// The content that an operation would give a file.
    fn new_content(&self, operation: &Operation, file: &str) -> Option<Bytes> {
        let mut written = BTreeMap::new();
        let mut conf = None;
        for one in operation.each() {
            match one {
                Operation::Put { path, content, .. } if path.as_str() == file => {
                    conf = Some(content.clone());
                }
                Operation::Put { path, content, .. } => drop(written.insert(path, content.clone())),
                Operation::Rename { from, to, .. } if to.as_str() == file => {
                    let before = || read::get(&self.view.tree(), from).ok().map(|(_, content)| content);
                    // A missing source fails the rename itself, with a specific error.
                    conf = written.get(from).cloned().or_else(before).or(conf);
                }
                _ => {}
            }
        }
        conf
    }

    /// Validates a new corosync.conf with membershipd, which alone knows transports, timers, keys and addresses.
    /// The check passes if membershipd does not respond.
    async fn check_conf(&self, operation: &Operation, until: Instant) -> Result<(), Error> {
        let Some(content) = self.new_content(operation, COROSYNC_CONF) else { return Ok(()) };
        let corosync_conf = String::from_utf8(content.into()).map_err(|error| {
            let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
            let line = valid.split(|byte| *byte == b'\n').count();
            Error::ConfNotRunnable(format!(
                "line {line} is not UTF-8; retype it, or convert the file with iconv"
            ))
        })?;
        // `conf_guard` rejects an unparsable file with its own error.
        let Ok(conf) = ClusterConf::parse(&corosync_conf) else { return Ok(()) };
        if let Some(unnamed) = conf.unnamed_node() {
            return Err(Error::ConfNotRunnable(unnamed.to_string()));
        }
        self.check_with_ring(corosync_conf, until).await
    }

    /// Checks whether this node's ring could run with a corosync.conf.
    pub(crate) async fn check_with_ring(&self, corosync_conf: String, until: Instant) -> Result<(), Error> {
        let within = until.saturating_duration_since(Instant::now()).min(CHECK_DEADLINE);
        let request = client::deadline(CheckConfigurationRequest { corosync_conf }, within);
        let checked =
            MembershipServiceClient::new(self.membership.clone()).check_configuration(request).await;
        match checked {
            Err(status) if status.code() == Code::FailedPrecondition => {
                Err(Error::ConfNotRunnable(status.message().to_owned()))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
