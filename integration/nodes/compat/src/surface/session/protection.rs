//! The session's steps for replication, findings, notifications and the node's own state, all of which 0.2.1 added.

use super::Session;
use crate::{nodes::until_prints, state::replication};

impl Session<'_> {
    /// The storage `local` is not shared yet.
    pub(super) async fn replication(&mut self) {
        self.phase = "replication";
        self.ok(
            1,
            &[
                "qm create 120 --memory 16 --vga none --kvm 0 --scsi0 local:0.004,format=raw",
                "pvesr create-local-job 120-0 hp2 --mode sync",
                "qm start 120",
            ],
        )
        .await;
        replication::until_current(self.node(1), 120).await;
        self.ok(
            1,
            &[
                "pvesr status",
                "pvesr list",
                "pvesr update 120-0 --rate 100",
                "pvesr verify 120-0",
                "pvesh get /cluster/replication",
                "pvesh get /nodes/hp1/replication",
            ],
        )
        .await;
        self.fails(1, &["pvesr create-local-job 120-0 hp2 --mode sync", "pvesr delete 999-0"]).await;
        self.ok(1, &["qm stop 120", "pvesr delete 120-0"]).await;
        until_prints(self.node(1), "pvesr -o json list", "[]").await;
        self.ok(1, &["qm rescan --dryrun", "qm destroy 120"]).await;
    }

    /// VM 100 runs under HA on `hp1`.
    pub(super) async fn supervision(&mut self) {
        self.phase = "supervision";
        self.ok(
            1,
            &[
                "pvecm health mute STORAGE_OFFLINE --object storage:nas --for 2d --reason replaced",
                "pvecm health unmute STORAGE_OFFLINE --object storage:nas",
                "pvecm notification add webhook chat --method post --url http://127.0.0.1:9/hook",
                "pvecm notification add matcher urgent --match-severity error --target chat",
                "pvecm notification list",
                "pvesh get /cluster/notifications/targets",
                "pveum realm add corp --type ldap --server1 127.0.0.1 --base_dn dc=example --user_attr uid",
                "pvecm cfg activate --dry-run",
                "pvenode cert info",
                "pvenode config get",
                "pveam available --section cloud",
                "pvesm prune-backups local --keep-last 3 --dry-run",
                "ha-manager crm-command disarm-ha freeze",
                "ha-manager crm-command arm-ha",
            ],
        )
        .await;
    }
}
