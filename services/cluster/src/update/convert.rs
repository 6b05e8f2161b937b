//! Conversions between the core's types and the gRPC messages.

use std::{
    ops::RangeInclusive,
    time::{Duration, UNIX_EPOCH},
};

use quorate_proto::cluster::v1::{
    RebootPolicy, RollingUpdate, RollingUpdateLogLine, RollingUpdateNode, RollingUpdateOptions,
    RollingUpdateState, UpdatePackage, UpdateStep,
};
use update_core::{Line, LineKind, Options, Package, Reboot, Record, State, Step};

use crate::error::{Error, Result};

/// The node timeout in seconds: servers can take many minutes to boot.
const NODE_TIMEOUT: u64 = 20 * 60;
const NODE_TIMEOUTS: RangeInclusive<u64> = 10..=24 * 3600;
const PACKAGE_MAX: u64 = 2 << 30;
const PACKAGE_NAME_MAX: usize = 200;

pub(super) fn reboot(policy: RebootPolicy) -> Option<Reboot> {
    match policy {
        RebootPolicy::Unspecified => None,
        RebootPolicy::IfNeeded => Some(Reboot::IfNeeded),
        RebootPolicy::Always => Some(Reboot::Always),
        RebootPolicy::Never => Some(Reboot::Never),
    }
}

pub(super) fn policy(reboot: Option<Reboot>) -> RebootPolicy {
    match reboot {
        None => RebootPolicy::Unspecified,
        Some(Reboot::IfNeeded) => RebootPolicy::IfNeeded,
        Some(Reboot::Always) => RebootPolicy::Always,
        Some(Reboot::Never) => RebootPolicy::Never,
    }
}

pub(super) fn options(options: &RollingUpdateOptions) -> Result<Options> {
    let policy = RebootPolicy::try_from(options.reboot);
    let policy =
        policy.map_err(|_| Error::invalid_field("reboot", format!("unknown policy {}", options.reboot)))?;
    let seconds =
        options.node_timeout.map_or(Some(NODE_TIMEOUT), |timeout| u64::try_from(timeout.seconds).ok());
    let node_timeout = seconds.filter(|seconds| NODE_TIMEOUTS.contains(seconds));
    let node_timeout =
        node_timeout.ok_or_else(|| Error::invalid_field("node_timeout", "expected 10 s to 24 h"))?;
    Ok(Options { reboot: reboot(policy), node_timeout, shutdown_unplaced: options.shutdown_unplaced })
}

pub(super) fn package(package: Option<UpdatePackage>) -> Result<Package> {
    let UpdatePackage { name, sha256, size } = package.unwrap_or_default();
    let fault = if !Package::is_checksum(&sha256) {
        "expected a SHA-256 checksum of 64 lowercase hex digits"
    } else if !(1..=PACKAGE_MAX).contains(&size) {
        "expected a size from 1 byte to 2 GiB"
    } else if name.chars().count() > PACKAGE_NAME_MAX || name.contains(char::is_control) {
        "expected a name of at most 200 printable characters"
    } else {
        return Ok(Package { name, sha256, size });
    };
    Err(Error::invalid_field("package", fault))
}

pub(super) fn package_message(Package { name, sha256, size }: &Package) -> UpdatePackage {
    UpdatePackage { name: name.clone(), sha256: sha256.clone(), size: *size }
}

pub(super) fn update(record: &Record) -> RollingUpdate {
    let state = match record.state {
        State::Running => RollingUpdateState::Running,
        State::Pausing => RollingUpdateState::Pausing,
        State::Paused => RollingUpdateState::Paused,
        State::Cancelling => RollingUpdateState::Cancelling,
        State::Failed => RollingUpdateState::Failed,
        State::Cancelled => RollingUpdateState::Cancelled,
        State::Succeeded => RollingUpdateState::Succeeded,
    };
    let nodes = record.nodes.iter().map(|node| RollingUpdateNode {
        name: node.name.clone(),
        step: step(node.step).into(),
        rebooted: node.rebooted,
    });
    RollingUpdate {
        id: record.id.clone(),
        state: state.into(),
        nodes: nodes.collect(),
        waiting_for: record.waiting_for.clone(),
        failure: record.failure.clone(),
        restarted_guests: record.guests.restarted.iter().copied().collect(),
        stopped_guests: record.guests.stopped.iter().copied().collect(),
        upid: record.task.clone(),
        user: record.user.clone(),
        start_time: UNIX_EPOCH.checked_add(Duration::from_secs(record.started)).map(Into::into),
        options: Some(RollingUpdateOptions {
            nodes: record.nodes.iter().map(|node| node.name.clone()).collect(),
            reboot: policy(record.options.reboot).into(),
            node_timeout: Duration::from_secs(record.options.node_timeout).try_into().ok(),
            shutdown_unplaced: record.options.shutdown_unplaced,
            package: record.package.as_ref().map(package_message),
        }),
    }
}

fn step(step: Step) -> UpdateStep {
    match step {
        Step::Pending => UpdateStep::Pending,
        Step::Check => UpdateStep::Check,
        Step::Drain => UpdateStep::Drain,
        Step::Command => UpdateStep::Command,
        Step::Reboot => UpdateStep::Reboot,
        Step::Wait => UpdateStep::Wait,
        Step::Return => UpdateStep::Return,
        Step::Done => UpdateStep::Done,
        Step::Skipped => UpdateStep::Skipped,
    }
}

pub(super) fn line(line: Line) -> RollingUpdateLogLine {
    let Line { sequence, kind, text } = line;
    RollingUpdateLogLine {
        sequence,
        text,
        output: kind == LineKind::Output,
        warning: kind == LineKind::Warning,
    }
}
