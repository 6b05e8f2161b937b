//! The documented commands and options of `pvesm`, `pvesr` and `pveam`.

use super::manual::{Gap, Manual};

pub(super) const MANUAL: Manual = Manual { subcommands: SUBCOMMANDS, options: OPTIONS, gaps: GAPS };

const SUBCOMMANDS: &[(&str, &str)] = &[
    ("pveam", "available download help list remove update"),
    (
        "pvesm",
        "add alloc apiinfo export extractconfig free help import list path prune-backups remove scan set status",
    ),
    (
        "pvesr",
        "create-local-job delete disable enable finalize-local-job help list prepare-local-job read run schedule-now \
         set-state status update",
    ),
];

/// The settings of a storage that can be changed.
const SETTINGS: &str = "blocksize bwlimit comstar_hg comstar_tg content content-dirs create-base-path create-subdirs \
    data-pool disable domain encryption-key fingerprint format fs-name fuse is_mountpoint keyring krbd lio_tpg \
    master-pubkey max-protected-backups mkdir monhost mountpoint namespace nocow nodes nowritecache on-volume-remove \
    options password pool port preallocation prune-backups saferemove saferemove-stepsize saferemove_throughput server \
    shared skip-cert-verification smbversion snapshot-as-volume-chain sparse subdir tagged_only username zfs-base-path";

const OPTIONS: &[(&str, &str)] = &[
    ("pveam available", "section"),
    ("pvesm add", SETTINGS),
    (
        "pvesm add",
        "authsupported base datastore export iscsiprovider path portal share target thinpool vgname",
    ),
    ("pvesm alloc", "format"),
    ("pvesm free", "delay storage"),
    ("pvesm list", "content vmid"),
    (
        "pvesm prune-backups",
        "dry-run keep-all keep-daily keep-hourly keep-last keep-monthly keep-weekly keep-yearly type vmid",
    ),
    ("pvesm set", SETTINGS),
    ("pvesm set", "delete digest"),
    ("pvesm status", "content enabled format storage target"),
    ("pvesr create-local-job", "comment disable rate schedule"),
    ("pvesr delete", "force keep"),
    ("pvesr status", "guest"),
    ("pvesr update", "comment delete digest disable rate schedule"),
];

const GAPS: &[Gap] = &[
    Gap::rejected("pvesr", "run", "guestd runs the jobs; start one with 'pvesr schedule-now ID --wait'"),
    Gap::rejected(
        "pvesr",
        "finalize-local-job prepare-local-job set-state",
        "the nodes call each other's API, and cannot replicate with a node of Proxmox VE",
    ),
    Gap::rejected("pvesr create-local-job|pvesr update", "--remove_job=", "use 'pvesr delete'"),
    Gap::ignored("pvesr create-local-job|pvesr update", "--source=", "the source is always the guest's node"),
    Gap::rejected("pvesm", "apiinfo", "the storage plugins of Proxmox VE cannot be loaded"),
    Gap::rejected("pvesm", "export import", "copy a disk with 'qm disk import', or a guest with vzdump"),
    Gap::rejected(
        "pvesm",
        "scan cifsscan glusterfsscan iscsiscan lvmscan lvmthinscan nfsscan zfsscan",
        "use 'showmount -e', 'smbclient -L', 'iscsiadm -m discovery', 'vgs', 'lvs' or 'zfs list'",
    ),
    Gap::rejected(
        "pvesm add|pvesm set",
        "--datastore= --encryption-key= --fingerprint= --master-pubkey= --port= --skip-cert-verification",
        "there are no storages of type pbs or esxi; the port of a share goes into --options",
    ),
    Gap::rejected(
        "pvesm add|pvesm set",
        "--comstar_hg= --comstar_tg= --iscsiprovider= --lio_tpg= --nowritecache --portal= --target= --zfs-base-path=",
        "log in to the iSCSI target with open-iscsi, and add a storage of type lvm on it",
    ),
    Gap::rejected(
        "pvesm add|pvesm set",
        "--on-volume-remove=",
        "use --saferemove, or issue_discards in lvm.conf",
    ),
    Gap::ignored("pvesm add", "--authsupported=", "Ceph's authentication is used if there is a keyring"),
    Gap::ignored("pvesm free", "--delay=", "the command waits until the volume is deleted"),
    Gap::ignored("pvesm status", "--format", "the table has no formats"),
];
