//! The settings of `replication.cfg`.

use quorate_types::NodeName;

use super::schema::{
    Schema, SectionSchema, Support,
    Values::{Any, Boolean, Form, OneOf},
    implemented,
};
use crate::{jobs::calendar::CalendarEvent, replication::config::parse_rate};

fn is_node(text: &str) -> bool {
    text.parse::<NodeName>().is_ok()
}

/// `replication.cfg`. A job with a rejected setting does not run.
pub static REPLICATION: SectionSchema = SectionSchema {
    path: crate::paths::REPLICATION_CFG,
    disabled_by: None,
    types: &[implemented("local", Any, "a replication job to another node of the cluster")],
    keys: Schema {
        rows: &[
            implemented("target", Form("a node name", is_node), "the node with the replica"),
            implemented("source", Form("a node name", is_node), "the guest's node; follows the guest"),
            implemented(
                "mode",
                OneOf("scheduled sync"),
                "ZFS snapshots on a schedule, the default, or every write; not a key of Proxmox VE",
            ),
            implemented(
                "schedule",
                Form("a calendar event", |text| text.parse::<CalendarEvent>().is_ok()),
                "when a scheduled job runs; every 15 minutes by default",
            ),
            implemented(
                "rate",
                Form("a number from 0.001", |text| parse_rate(text).is_some()),
                "MB/s; in a synchronous job, only for resyncs",
            ),
            implemented(
                "async-efi-tpm",
                Boolean,
                "obsolete; only a node of release 0.2.1 needs it, to run a VM with replicated UEFI variables or TPM state",
            ),
            implemented("disable", Boolean, "the job copies nothing, and HA does not use its replica"),
            implemented("comment", Any, "stored and shown"),
            implemented(
                "remove_job",
                OneOf("local full"),
                "the job is being deleted; full: with its replica",
            ),
        ],
        unknown: Support::Ignored,
        invalid: Support::Rejected,
    },
};
