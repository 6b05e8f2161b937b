"""What is timed. A story is a sequence of rows that one front end performs, and that removes what it has created."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from waits import SMALL

from .clients import Call, call
from .population import BASE, SOURCE, VM, Population, entries

NODE = "/nodes/hp1"
VM_FORM = " ".join(f"{key}={value}" for key, value in VM.items())
CT = "GUEST_TYPE_CONTAINER"
# Like Quorate, a peer syncs what it writes.
CONVERT = "qemu-img convert -m 16 -t writeback -O qcow2"
COPY_DISK = f"{CONVERT} peer/source.qcow2 peer/copy.qcow2"
COPY_VOLUME = "cp --sparse=always peer/root.raw peer/copy.raw; sync peer/copy.raw"
RESTIC = "restic -q --no-cache -r peer/vault -p peer/password"
LXC = "-P $PWD/peer/lxc -n bench-$PPID"
# The stock tools that the peers use, with the option that prints their version.
TOOLS = dict.fromkeys(["qemu-img", "qemu-system-x86_64", "lxc-start", "zstd", "tar", "cp", "ls", "nft"], "--version")
TOOLS |= {"restic": "version", "mke2fs": "-V"}


@dataclass(frozen=True)
class Row:
    """One operation, as each front end spells it; `None` if a front end lacks it, or denies it to a token."""

    name: str
    cli: str | None
    grpc: Call | None
    rest: str | None
    # Shell commands that do the same work with stock tools. Without them, the floor is a bare call.
    peer: str | None = None
    # Whether the job itself is ten times as large on the large cluster.
    grows: bool = False
    # For work that outlasts its request: a call, and a pattern that its response matches at the end.
    until: tuple[Call, str] | None = None


BARE = Row("bare call", "pveum group list", call("access.User.ListGroups"), "GET /access/groups")


def bare(_: Population) -> list[Row]:
    """The floor of all rows without a peer: an empty list."""
    return [BARE]


def power(kind: str, vmid: int, verb: str, peer: str, node: str = "hp1") -> Row:
    """A start or a stop."""
    program, route = ("qm", "qemu") if kind == "VM" else ("pct", "lxc")
    rest = f"POST /nodes/{node}/{route}/{vmid}/status/{verb}"
    return Row(
        f"{kind}: {verb}", f"{program} {verb} {vmid}", call(f"guest.Guest.{verb.title()}", vmid=vmid), rest, peer
    )


def destroy(name: str, vmid: int, peer: str, node: str = "hp1") -> Row:
    """The removal of a guest. `peer` names the peer's files."""
    program, route = ("qm", "qemu") if name.startswith("VM") else ("pct", "lxc")
    rest = f"DELETE /nodes/{node}/{route}/{vmid}"
    return Row(name, f"{program} destroy {vmid}", call("guest.Guest.Destroy", vmid=vmid), rest, f"rm -r {peer}")


def back_up(name: str, vmid: int, storage: str, peer: str) -> Row:
    """A backup of a stopped guest."""
    return Row(
        name,
        f"vzdump {vmid} --storage {storage} --compress zstd",
        call("guest.Backup.Backup", vmid=vmid, storage=storage, compression="COMPRESSION_ZSTD"),
        f"POST {NODE}/vzdump vmid={vmid} storage={storage} compress=zstd",
        peer,
    )


def snapshots(kind: str, vmid: int, name: str, peers: tuple[str, str, str]) -> list[Row]:
    """A snapshot, the rollback to it, and its deletion."""
    program, route = ("qm", "qemu") if kind == "VM" else ("pct", "lxc")
    path = f"{NODE}/{route}/{vmid}/snapshot"
    steps = [
        ("snapshot", "CreateSnapshot", f"POST {path} snapname={name}"),
        ("rollback", "RollbackSnapshot", f"POST {path}/{name}/rollback"),
        ("delsnapshot", "DeleteSnapshot", f"DELETE {path}/{name}"),
    ]
    return [
        Row(
            f"{kind}: {verb}",
            f"{program} {verb} {vmid} {name}",
            call(f"guest.Guest.{method}", vmid=vmid, name=name, type=CT if kind == "container" else None),
            rest,
            peer,
        )
        for (verb, method, rest), peer in zip(steps, peers, strict=True)
    ]


def new_vm(world: Population) -> list[Row]:
    """A VM with an empty disk."""
    vmid, name, disk = next(world.vmids), world.name(), "local:32,format=qcow2"
    path = f"{NODE}/qemu/{vmid}"
    return [
        Row(
            "VM: create",
            f"qm create {vmid} {SMALL} --scsi0 {disk}",
            call("guest.Guest.Create", vmid=vmid, entries=entries(**VM, scsi0=disk)),
            f"POST {NODE}/qemu vmid={vmid} {VM_FORM} scsi0={disk}",
            "qemu-img create -f qcow2 peer/new.qcow2 32G; sync peer/new.qcow2",
        ),
        Row(
            "VM: set config",
            f"qm set {vmid} --name {name}",
            call("guest.Guest.SetConfig", vmid=vmid, entries=entries(name=name)),
            f"PUT {path}/config name={name}",
        ),
        Row("VM: get config", f"qm config {vmid}", call("guest.Guest.GetConfig", vmid=vmid), f"GET {path}/config"),
        Row(
            "VM: resize disk",
            f"qm disk resize {vmid} scsi0 +1G",
            call("guest.Guest.ResizeDisk", vmid=vmid, disk="scsi0", size="+1G"),
            f"PUT {path}/resize disk=scsi0 size=+1G",
            "qemu-img resize peer/new.qcow2 +1G",
        ),
        destroy("VM: destroy", vmid, "peer/new.qcow2"),
    ]


def linked_clone(world: Population) -> list[Row]:
    """A linked clone of the template."""
    vmid = next(world.vmids)
    return [
        Row(
            "VM: linked clone",
            f"qm clone {BASE} {vmid} --full 0",
            call("guest.Backup.CloneGuest", vmid=BASE, new_vmid=vmid, mode="CLONE_MODE_LINKED"),
            f"POST {NODE}/qemu/{BASE}/clone newid={vmid} full=0",
            "qemu-img create -f qcow2 -F qcow2 -b source.qcow2 peer/new.qcow2; sync peer/new.qcow2",
        ),
        destroy("VM: destroy a linked clone", vmid, "peer/new.qcow2"),
    ]


def running_vm(world: Population) -> list[Row]:
    """A full clone, which is started, replicated and moved. The floor of each copy is a local one."""
    vmid = next(world.vmids)
    path, job = f"{NODE}/qemu/{vmid}", f"{vmid}-0"
    jobs = call("guest.ReplicationJob.ListReplicationJobs", vmid=vmid)
    return [
        Row(
            "VM: full clone",
            f"qm clone {BASE} {vmid} --full 1",
            call("guest.Backup.CloneGuest", vmid=BASE, new_vmid=vmid, mode="CLONE_MODE_FULL"),
            f"POST {NODE}/qemu/{BASE}/clone newid={vmid} full=1",
            f"{CONVERT} peer/source.qcow2 peer/vm.qcow2",
        ),
        Row(
            "VM: move disk",
            f"qm disk move {vmid} scsi0 other --delete",
            call("guest.Backup.MoveDisk", vmid=vmid, disk="scsi0", storage="other", delete=True),
            f"POST {path}/move_disk disk=scsi0 storage=other delete=1",
            COPY_DISK,
        ),
        power(
            "VM",
            vmid,
            "start",
            "qemu-system-x86_64 -m 16 -nodefaults -display none -device virtio-scsi -device scsi-hd,drive=disk"
            " -drive if=none,id=disk,file=peer/vm.qcow2 -pidfile peer/qemu.pid -daemonize",
        ),
        Row("VM: status", f"qm status {vmid}", call("guest.Guest.GetStatus", vmid=vmid), f"GET {path}/status/current"),
        Row(
            "replication: first copy",
            f"pvesr create-local-job {job} hp2 --mode sync",
            call(
                "guest.ReplicationJob.SetReplicationJob",
                vmid=vmid,
                number=0,
                add=True,
                entries=entries(target="hp2", mode="sync"),
            ),
            f"POST /cluster/replication id={job} type=local target=hp2 mode=sync",
            COPY_DISK,
            until=(jobs, "REPLICATION_STATE_CURRENT"),
        ),
        Row("replication: status", "pvesr status", call(jobs.method), f"GET {NODE}/replication"),
        Row(
            "replication: verify",
            f"pvesr verify {job}",
            call("guest.ReplicationJob.VerifyReplica", vmid=vmid),
            None,
            "qemu-img compare peer/source.qcow2 peer/copy.qcow2",
        ),
        Row(
            "replication: delete",
            f"pvesr delete {job}",
            call("guest.ReplicationJob.DeleteReplicationJob", vmid=vmid),
            f"DELETE /cluster/replication/{job}",
            "rm peer/copy.qcow2",
            until=(jobs, r"\A(?!jobs)"),
        ),
        Row(
            "VM: live migration with its disk",
            f"qm migrate {vmid} hp3 --online --with-local-disks",
            call("migration.Migration.Migrate", vmid=vmid, target="hp3", online=True, with_local_disks=True),
            f"POST {path}/migrate target=hp3 online=1 with-local-disks=1",
            COPY_DISK,
        ),
        power("VM", vmid, "stop", "kill $(cat peer/qemu.pid); while [ -e peer/qemu.pid ]; do sleep 0.002; done", "hp3"),
        Row(
            "VM: offline migration",
            f"qm migrate {vmid} hp1",
            call("migration.Migration.Migrate", vmid=vmid, target="hp1"),
            f"POST /nodes/hp3/qemu/{vmid}/migrate target=hp1",
            COPY_DISK,
        ),
        destroy("VM: destroy a full clone", vmid, "peer/vm.qcow2"),
    ]


def vm_snapshots(world: Population) -> list[Row]:
    """The VM that has many snapshots."""
    name = world.name()
    peer = f"qemu-img snapshot -{{}} {name} peer/source.qcow2".format
    return [
        *snapshots("VM", SOURCE, name, (peer("c"), peer("a"), peer("d"))),
        Row(
            "VM: list snapshots",
            f"qm listsnapshot {SOURCE}",
            call("guest.Guest.ListSnapshots", vmid=SOURCE),
            f"GET {NODE}/qemu/{SOURCE}/snapshot",
            grows=True,
        ),
    ]


def vm_backups(world: Population) -> list[Row]:
    """A VM is restored and backed up, with archives and with restic."""
    first, second, third = next(world.vmids), next(world.vmids), next(world.vmids)

    def restore(name: str, vmid: int, archive: str, peer: str) -> Row:
        return Row(
            name,
            f"qmrestore {archive} {vmid} --storage local",
            call("guest.Backup.Restore", vmid=vmid, archive=archive, storage="local"),
            f"POST {NODE}/qemu vmid={vmid} archive={archive} storage=local",
            peer,
        )

    unpack = f"zstd -qdf peer/data.zst -o peer/vm.raw; {CONVERT} peer/vm.raw peer/vm.qcow2"
    pack = "qemu-img convert -m 16 peer/vm.qcow2 peer/vm.raw; zstd -qf -T0 peer/vm.raw; sync peer/vm.raw.zst"
    fetch = f"{RESTIC} restore latest --target peer/restored; sync -f ."
    return [
        restore("VM: restore an archive", first, world.vm_archive, unpack),
        back_up("VM: back up to an archive", first, "local", pack),
        back_up("VM: back up to restic", first, "vault", f"{RESTIC} backup peer/vm.raw"),
        restore("VM: restore from restic", second, world.restic_backup, fetch),
        Row(
            "VM: live restore from restic",
            f"qmrestore {world.restic_backup} {third} --storage local --live-restore",
            call("guest.Backup.Restore", vmid=third, archive=world.restic_backup, storage="local", live=True),
            f"POST {NODE}/qemu vmid={third} archive={world.restic_backup} storage=local live-restore=1",
            fetch,
        ),
        replace(power("VM", third, "stop", ""), name="VM: stop after a live restore", peer=None),
        replace(destroy("VM: destroy a full clone", third, ""), peer=None),
        destroy("VM: destroy a full clone", first, "peer/vm.*"),
        destroy("VM: destroy a full clone", second, "peer/restored"),
    ]


def container(world: Population) -> list[Row]:
    """A container, its clone, and a restored one."""
    vmid, clone, restored, name = next(world.vmids), next(world.vmids), next(world.vmids), world.name()
    path, template, rootfs = f"{NODE}/lxc/{vmid}", "local:vztmpl/idle.tar", f"local:{world.rootfs_gib}"
    return [
        Row(
            "container: create",
            f"pct create {vmid} {template} --rootfs {rootfs} --memory 32 --unprivileged 1",
            call(
                "guest.Guest.Create",
                vmid=vmid,
                type=CT,
                template=template,
                entries=entries(rootfs=rootfs, memory=32, unprivileged=1),
            ),
            f"POST {NODE}/lxc vmid={vmid} ostemplate={template} rootfs={rootfs} memory=32 unprivileged=1",
            f"mke2fs -q -t ext4 -d tree peer/root.raw {round(world.rootfs_gib * 1024)}M",
        ),
        Row(
            "container: set config",
            f"pct set {vmid} --hostname {name}",
            call("guest.Guest.SetConfig", vmid=vmid, entries=entries(hostname=name)),
            f"PUT {path}/config hostname={name}",
        ),
        power("container", vmid, "start", f"lxc-start {LXC} -f peer/lxc.conf"),
        power("container", vmid, "stop", f"lxc-stop {LXC} --kill"),
        *snapshots("container", vmid, name, (COPY_VOLUME, COPY_VOLUME, "rm peer/copy.raw")),
        Row(
            "container: clone",
            f"pct clone {vmid} {clone}",
            call("guest.Container.CloneContainer", vmid=vmid, new_vmid=clone),
            f"POST {path}/clone newid={clone}",
            COPY_VOLUME,
        ),
        back_up("container: back up", vmid, "local", "tar -I 'zstd -T0' -cf peer/ct.zst tree; sync peer/ct.zst"),
        Row(
            "container: restore",
            f"pct restore {restored} {world.container_archive} --storage local",
            call("guest.Container.RestoreContainer", vmid=restored, archive=world.container_archive, storage="local"),
            f"POST {NODE}/lxc vmid={restored} ostemplate={world.container_archive} restore=1 storage=local",
            "tar -I zstd -xf peer/ct.zst -C peer; sync -f .",
        ),
        Row(
            "container: offline migration",
            f"pct migrate {clone} hp2",
            call("migration.Migration.Migrate", vmid=clone, target="hp2"),
            f"POST {NODE}/lxc/{clone}/migrate target=hp2",
            COPY_VOLUME,
        ),
        destroy("container: destroy", vmid, "peer/root.raw"),
        destroy("container: destroy", clone, "peer/copy.raw", "hp2"),
        destroy("container: destroy", restored, "peer/tree"),
    ]


def storage(world: Population) -> list[Row]:
    """The storage that has the disks and the archives of all guests."""
    path, vmid, volume = f"{NODE}/storage/local", world.random.choice(world.guests), "local:iso/data.iso"
    everything, of_one = "ls -l var/lib/vz/dump", f"ls -l var/lib/vz/dump/*-{vmid}-*"
    prune = {"storage": "local", "prune_backups": "keep-last=3"}
    file = {"storage": "local", "content": "iso", "filename": "data.iso"}
    return [
        Row("storage: status", "pvesm status", call("guest.StorageConfig.GetStorageStatus"), f"GET {NODE}/storage"),
        Row(
            "storage: list disks",
            "pvesm list local --content images",
            call("guest.Content.ListContent", storage="local", content="images"),
            f"GET {path}/content content=images",
            "ls -lR var/lib/vz/images",
            grows=True,
        ),
        Row(
            "backups: list all",
            "pvesm list local --content backup",
            call("guest.Content.ListContent", storage="local", content="backup"),
            f"GET {path}/content content=backup",
            everything,
            grows=True,
        ),
        Row(
            "backups: list a guest's",
            f"pvesm list local --content backup --vmid {vmid}",
            call("guest.Content.ListContent", storage="local", content="backup", vmid=vmid),
            f"GET {path}/content content=backup vmid={vmid}",
            of_one,
        ),
        Row(
            "backups: prune all, dry run",
            "pvesm prune-backups local --keep-last 3 --dry-run 1",
            call("guest.Archive.PlanPrune", options=prune),
            f"GET {path}/prunebackups prune-backups=keep-last=3",
            everything,
            grows=True,
        ),
        Row(
            "backups: prune a guest's, dry run",
            f"pvesm prune-backups local --keep-last 3 --dry-run 1 --vmid {vmid}",
            call("guest.Archive.PlanPrune", options=prune | {"vmid": vmid}),
            f"GET {path}/prunebackups prune-backups=keep-last=3 vmid={vmid}",
            of_one,
        ),
        Row(
            "storage: upload",
            "pvesm upload local peer/data.iso",
            Call("guest.Content.UploadContent", {"file": file}, Path("peer/data.iso")),
            f"POST {path}/upload content=iso @peer/data.iso",
            "cp peer/data.iso peer/copy.iso; sync peer/copy.iso",
        ),
        Row(
            "storage: delete a file",
            f"pvesm free {volume}",
            call("guest.Content.DeleteContent", volume_id=volume),
            f"DELETE {path}/content/{volume.replace('/', '%2F')}",
            "rm peer/copy.iso",
        ),
    ]


def access(world: Population) -> list[Row]:
    """A user with a token, a pool and an ACL entry."""
    name = world.name()
    user, acl, role = f"{name}@pve", f"/pool/{name}", "PVEVMUser"
    return [
        Row(
            "users: add",
            f"pveum user add {user}",
            call("access.User.CreateUser", user=user),
            f"POST /access/users userid={user}",
        ),
        Row(
            "users: add a token",
            f"pveum user token add {user} {name}",
            call("access.User.CreateToken", user=user, name=name),
            f"POST /access/users/{user}/token/{name}",
        ),
        Row(
            "pools: add",
            f"pveum pool add {name}",
            call("access.Permission.CreatePool", id=name),
            f"POST /pools poolid={name}",
        ),
        Row(
            "ACL: grant",
            f"pveum acl modify {acl} --users {user} --roles {role}",
            call("access.Permission.UpdateAcl", path=acl, users=[user], roles=[role]),
            f"PUT /access/acl path={acl} users={user} roles={role}",
        ),
        Row(
            "ACL: a user's privileges on a path",
            f"pveum user permissions {user} --path {acl}",
            call("access.Permission.GetPermissions", subject=user, path=acl),
            f"GET /access/permissions userid={user} path={acl}",
        ),
        Row(
            "users: delete",
            f"pveum user delete {user}",
            call("access.User.DeleteUser", user=user),
            f"DELETE /access/users/{user}",
        ),
        Row(
            "pools: delete",
            f"pveum pool delete {name}",
            call("access.Permission.DeletePool", id=name),
            f"DELETE /pools/{name}",
        ),
        Row(
            "users: log in",
            None,
            call("access.Ticket.CreateTicket", user="login@pve", password=world.password),
            f"POST /access/ticket username=login@pve password={world.password}",
        ),
    ]


def firewall(world: Population) -> list[Row]:
    """A rule of the cluster. Only `pvesh` edits rules on the command line."""
    path, rule = "/cluster/firewall/rules", world.rule()

    def edit(operation: str, **more: object) -> Call:
        change = {"operation": f"OPERATION_{operation}", "kind": "SECTION_KIND_RULES", "position": 0, **more}
        return call("firewall.Firewall.EditRules", path="firewall/cluster.fw", edits=[change])

    return [
        Row(
            "firewall: add a rule",
            f"pvesh create {path} " + " ".join(f"--{key} {value}" for key, value in rule.items()),
            edit("ADD", fields=rule),
            f"POST {path} " + " ".join(f"{key}={value}" for key, value in rule.items()),
        ),
        Row("firewall: delete a rule", f"pvesh delete {path}/0", edit("DELETE"), f"DELETE {path}/0"),
        Row(
            "firewall: compile and load",
            "pve-firewall restart",
            None,
            None,
            "unshare --net nft -f peer/rules.nft",
            grows=True,
        ),
    ]


def high_availability(world: Population) -> list[Row]:
    """A stopped guest enters and leaves HA."""
    sid = f"vm:{world.guests[-1]}"
    return [
        Row(
            "HA: add a guest",
            f"ha-manager add {sid} --state stopped",
            call("ha.Ha.SetResource", sid=sid, add=True, settings=entries(state="stopped")),
            f"POST /cluster/ha/resources sid={sid} state=stopped",
        ),
        Row(
            "HA: remove a guest",
            f"ha-manager remove {sid}",
            call("ha.Ha.RemoveResource", sid=sid),
            f"DELETE /cluster/ha/resources/{sid}",
        ),
    ]


def overviews(world: Population) -> list[Row]:
    """Lists and reports."""
    vmid = world.random.choice(world.guests)
    rules = call("firewall.Firewall.GetRules", path="firewall/cluster.fw")
    lists = [
        ("VM: list", "qm list", call("guest.Guest.List"), f"GET {NODE}/qemu"),
        ("resources", "pvesh get /cluster/resources", call("usage.Usage.ListResources"), "GET /cluster/resources"),
        ("HA: status", "ha-manager status", call("ha.Ha.GetStatus"), "GET /cluster/ha/status/current"),
        ("users: list", "pveum user list", call("access.User.ListUsers"), "GET /access/users"),
        ("ACL: list", "pveum acl list", call("access.Permission.ListAcl"), "GET /access/acl"),
        ("pools: list", "pveum pool list", call("access.Permission.ListPools"), "GET /pools"),
        ("firewall: list rules", "pvesh get /cluster/firewall/rules", rules, "GET /cluster/firewall/rules"),
        (
            "tasks: list all",
            "pvenode task list --limit 5000",
            call("task.Task.ListTasks", page_size=5000),
            f"GET {NODE}/tasks limit=5000",
        ),
        ("doctor", "pvecm doctor", call("gateway.Diagnostics.ExamineCluster"), None),
    ]
    return [
        *(Row(*spellings, grows=True) for spellings in lists),
        Row(
            "tasks: list a guest's",
            f"pvenode task list --vmid {vmid}",
            call("task.Task.ListTasks", vmid=vmid),
            f"GET {NODE}/tasks vmid={vmid}",
        ),
        Row(
            "findings",
            "pvesh get /cluster/health/findings",
            call("gateway.Diagnostics.ListFindings"),
            "GET /cluster/health/findings",
        ),
        Row("cluster status", "pvecm status", call("gateway.Cluster.GetCluster"), "GET /cluster/status"),
    ]


STORIES: list[Callable[[Population], list[Row]]] = [
    overviews,
    bare,
    access,
    firewall,
    high_availability,
    storage,
    new_vm,
    linked_clone,
    vm_snapshots,
    running_vm,
    vm_backups,
    container,
]
