//! The session's steps for permissions, storages, templates, tasks, placement and REST, all of which 0.2.0 added.

use super::Session;

impl Session<'_> {
    pub(super) async fn permissions(&mut self) {
        self.phase = "permissions";
        self.ok(
            1,
            &[
                "pveum group add ops --comment text",
                "pveum role add Starter --privs VM.Audit,VM.PowerMgmt",
                "pveum pool add dev --comment text",
                "pveum user add ci@pve --groups ops --comment text",
                "pveum user token add ci@pve deploy --comment text",
                "pveum acl modify /pool/dev --groups ops --tokens ci@pve!deploy --roles Starter",
                "pveum user list --full",
                "pveum user token list ci@pve",
                "pveum user permissions ci@pve",
                "pveum user token permissions ci@pve deploy",
                "pveum group list",
                "pveum role list",
                "pveum pool list",
                "pveum acl list",
                "pveum realm list",
                "pvesh get /access/users/ci@pve",
                "pvesh get /access/acl",
                "pvesh get /pools/dev",
            ],
        )
        .await;
        self.fails(
            1,
            &[
                "pveum user add ci@pve",
                "pveum user token remove ci@pve missing",
                "pveum acl modify / --users ci@pve --roles Missing",
                "pveum role delete Administrator",
            ],
        )
        .await;
        self.ok(1, &["pveum user token remove ci@pve deploy", "pveum user delete ci@pve"]).await;
    }

    pub(super) async fn storages(&mut self) {
        self.phase = "storage";
        std::fs::write(self.dir.join("tools.iso"), [0; 4096]).expect("a file");
        self.ok(
            1,
            &[
                "pvesm add dir extra --path /srv/extra --content images",
                "pvesm set extra --content images,iso",
                "pvesm upload extra {dir}/tools.iso",
                "pvesm alloc extra 100 vm-100-disk-9.raw 1M",
                "pvesm status",
                "pvesm list extra",
                "pvesm path extra:iso/tools.iso",
                "pveam list local",
                "pvesh get /storage/extra",
                "pvesh get /nodes/hp1/storage/extra/content",
                "pvesm free extra:100/vm-100-disk-9.raw",
                "pvesh create /cluster/backup --id later --schedule 2099-01-01 --vmid 100 --storage local",
                "pvesh get /cluster/backup",
                "pvesm jobs",
            ],
        )
        .await;
        self.fails(1, &["pvesm list missing", "pvesm add dir extra --path /srv/other"]).await;
    }

    pub(super) async fn templates(&mut self) {
        self.phase = "template";
        self.ok(
            1,
            &[
                "qm create 110 --memory 16 --vga none --kvm 0 --scsi0 extra:0.004 --ciuser admin",
                "qm disk move 110 scsi0 local --delete",
                "qm disk import 110 {dir}/tools.iso local",
                "qm disk unlink 110 --idlist unused0",
                "qm pending 110",
                "qm showcmd 110",
                "qm cloudinit dump 110 user",
                "qm template 110",
                "qm clone 110 111",
                "pvesh create /nodes/hp1/qemu/111/snapshot --snapname first",
                "pvesh get /nodes/hp1/qemu/111/snapshot",
                "pvesh get /nodes/hp1/qemu/111/config",
                "pvesh get /nodes/hp1/qemu/111/pending",
            ],
        )
        .await;
        self.fails(1, &["qm start 110", "qm destroy 110", "pvesh get /nodes/hp1/qemu/999/config"]).await;
        self.ok(1, &["pvesh delete /nodes/hp1/qemu/111", "qm destroy 110 --purge", "pvesm remove extra"])
            .await;
    }

    pub(super) async fn tasks(&mut self) {
        self.phase = "tasks";
        let tasks = self.ok_on(self.node(1), "pvenode task list --vmid 110").await;
        self.set("upid", tasks[0]["upid"].as_str().expect("a task has a UPID"));
        self.ok(
            1,
            &[
                "pvenode task status {upid}",
                "pvenode task log {upid}",
                "pvesh get /nodes/hp1/tasks --vmid 110",
                "pvesh get /nodes/hp1/tasks/{upid}/status",
                "pvesh get /nodes/hp1/tasks/{upid}/log",
            ],
        )
        .await;
        self.fails(1, &["pvenode task status nonsense"]).await;
        self.ok(2, &["pvecm procedure list"]).await;
    }

    /// VM 100 runs under HA on `hp1`.
    pub(super) async fn placement(&mut self) {
        self.phase = "placement";
        self.ok(
            1,
            &[
                "pvecm capacity",
                "pvecm explain 100 --if failure",
                "pvecm maintenance enable hp1 --dry-run",
                "pvecm maintenance status",
                "pvecm floating-address show",
                "ha-manager rules add node-affinity home --resources vm:100 --nodes hp1 --disable 1",
                "ha-manager rules list",
                "pvesh get /cluster/ha/rules",
                "ha-manager rules remove home",
                "pvesh get /cluster/ha/resources",
                "pvesh get /cluster/status",
                "pvesh get /cluster/nextid",
                "pvesh get /version",
            ],
        )
        .await;
        // No node has an update command.
        self.fails(1, &["pvecm rolling-update start --dry-run", "pvecm maintenance enable hp9"]).await;
    }
}
