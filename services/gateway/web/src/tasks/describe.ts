// Tasks in words.
import { type Task, TaskState } from "../../gen/quorate/task/v1/task_pb.js";
import { guestLabel, type StatusText } from "../state/resources.js";
import { count, percent } from "../ui/format.js";
import { guestOfTask, type TaskObject } from "./guest.js";
import { unreachable } from "./store.js";

/** What follows `qm` or `vz` in the type of a guest's task. */
const VERBS = new Map(
  Object.entries({
    create: "Create",
    config: "Configure",
    start: "Start",
    stop: "Stop",
    shutdown: "Shut down",
    reboot: "Reboot",
    reset: "Reset",
    pause: "Pause",
    resume: "Resume",
    snapshot: "Snapshot",
    rollback: "Roll back",
    delsnapshot: "Delete a snapshot of",
    clone: "Clone",
    import: "Import a disk into",
    move: "Move a disk of",
    template: "Make a template of",
    unlock: "Unlock",
    migrate: "Migrate",
    restore: "Restore",
    restoredisk: "Restore a disk into",
    destroy: "Delete",
  }),
);

/** Other types. `$` stands for the task's object. */
const TITLES = new Map(
  Object.entries({
    qmigrate: "Migrate VM $",
    vzdump: "Back up guest $",
    resize: "Resize a disk of guest $",
    move_volume: "Move a volume of container $",
    pull: "Pull guest $ from another host",
    pullundo: "Undo the pull of guest $",
    replverify: "Verify the replica of guest $",
    replpromote: "Promote the replica of guest $",
    startall: "Start all guests",
    stopall: "Shut down all guests",
    imgcopy: "Upload a file",
    download: "Download $",
    prunebackups: "Prune the backups on $",
    backupcheck: "Check the backups on $",
    imgdel: "Delete a volume on $",
    hastart: "HA request: start $",
    hastop: "HA request: stop $",
    hamigrate: "HA request: migrate $",
    haconfig: "HA request: configure $",
    hadisarm: "Disarm HA",
    haarm: "Arm HA",
    hamaintenance: "Maintenance of $",
    rebalance: "Rebalance the cluster",
    clustercreate: "Create cluster $",
    clusterjoin: "Join a cluster",
    clusterdelnode: "Remove node $",
    clusterseparate: "Leave the cluster",
    clusterupdate: "Rolling update",
    "cluster-shutdown": "Shut the cluster down",
    acmeregister: "Register ACME account $",
    acmeupdate: "Update ACME account $",
    acmedeactivate: "Deactivate ACME account $",
    acmenewcert: "Order the $ certificate",
    acmerenew: "Renew the $ certificate",
    acmerevoke: "Revoke the $ certificate",
    evacuation: "Drain a node",
    "link-change": "Change a link",
    "network-apply": "Apply network changes",
    "network-rollout": "Change the network of several nodes",
  }),
);

/** What a task does, such as `Start VM 100 (web)`. */
export function taskTitle(task: TaskObject & Pick<Task, "type">): string {
  const { type, id } = task;
  if (type === "vzdump" && !id) return "Backup job";
  const guest = guestOfTask(task);
  const verb = /^(qm|vz)/.test(type) && VERBS.get(type.slice(2));
  const title = TITLES.get(type) ?? (verb ? `${verb} ${type.startsWith("qm") ? "VM" : "container"} $` : `${type} $`);
  return title.replace("$", () => (guest ? guestLabel(guest) : id)).trim();
}

/** The share of its work that a task has done, if that is known. */
export const taskProgress = ({ doneBytes, totalBytes }: Task): number | undefined =>
  totalBytes ? Math.min(1, Number(doneBytes) / Number(totalBytes)) : undefined;

/** The state of a task. */
export function taskStatus(task: Task): StatusText {
  if (task.state === TaskState.SUCCEEDED)
    return task.warnings ? { tone: "warn", text: count(task.warnings, "warning") } : { tone: "good", text: "OK" };
  if (task.state === TaskState.FAILED)
    return task.errorReason.endsWith("CANCELLED")
      ? { tone: "off", text: "Cancelled" }
      : { tone: "bad", text: "Failed" };
  if (unreachable.value.has(task.node)) return { tone: "warn", text: "Unknown" };
  const progress = taskProgress(task);
  return {
    tone: "busy",
    text: task.cancelRequested ? "Cancelling" : progress === undefined ? "Running" : `Running, ${percent(progress)}`,
  };
}
