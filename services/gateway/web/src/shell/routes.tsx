// The route table: the tabs of each kind of page. A feature's code is loaded when its tab is first opened.
import type { ComponentChildren } from "preact";

import { can, canAny, canGuest, canSomewhere } from "../state/permissions.js";
import { type GuestProps, isContainer, type NodeProps, type PoolProps, type StorageProps } from "../state/resources.js";
import { lazy } from "../ui/states.js";
import { FirstRun } from "./first-run.js";
import type { Topic } from "./help.js";

const GuestList = lazy(() => import("./guest-list.js").then((m) => m.GuestList));

/** A tab of a page whose views take the props `P`. */
export interface Tab<P> {
  id: string;
  label: string;
  /** Its topic in the manual. */
  help: Topic | ((props: P) => Topic);
  view: (props: P) => ComponentChildren;
  /** Whether the tab applies to the object, and the user may see it. */
  show?: (props: P) => boolean;
  /** Whether the view gets exactly the remaining height, and scrolls by itself. */
  fill?: boolean;
}

const audits = () => can("/", "Sys.Audit");
const auditsNode = ({ node }: NodeProps) => can(`/nodes/${node.name}`, "Sys.Audit");
const TaskList = lazy(() => import("../tasks/list.js").then((m) => m.TaskList));
/** The cluster's first tab. */
export const Overview = lazy(() => import("../cluster/overview.js").then((m) => m.Overview));
const Permissions = lazy(() => import("../access/permissions.js").then((m) => m.Permissions));

/** The tab with the ACL entries on an object's path. `allocate` is the privilege that lets its holder delegate. */
function permissionsTab<P>(path: (props: P) => string, allocate = "Permissions.Modify"): Tab<P> {
  return {
    id: "permissions",
    label: "Permissions",
    help: "guide/users.md#grant-less-than-everything",
    view: (props) => <Permissions path={path(props)} />,
    show: (props) => can("/access", "Sys.Audit") || canAny(path(props), "Permissions.Modify", allocate),
  };
}

/** The tabs of the cluster. */
export const CLUSTER_TABS: Tab<object>[] = [
  {
    id: "overview",
    label: "Overview",
    help: "guide/web-ui.md",
    view: () => (
      <>
        <FirstRun />
        <Overview />
      </>
    ),
  },
  { id: "guests", label: "Guests", help: "guide/vms.md", view: () => <GuestList />, fill: true },
  {
    id: "nodes",
    label: "Nodes",
    help: "guide/create-cluster.md#add-nodes",
    view: lazy(() => import("../cluster/nodes.js").then((m) => m.Nodes)),
    show: () => canSomewhere("/nodes", "Sys.Audit"),
  },
  {
    id: "update",
    label: "Update",
    help: "guide/rolling-update.md",
    view: lazy(() => import("../update/page.js").then((m) => m.Update)),
    show: audits,
  },
  {
    id: "links",
    label: "Links",
    help: "guide/cluster-network.md",
    view: lazy(() => import("../cluster/links.js").then((m) => m.Links)),
    show: audits,
  },
  {
    id: "storage",
    label: "Storage",
    help: "guide/storage.md",
    view: lazy(() => import("../storage/list.js").then((m) => m.Storages)),
    show: () =>
      ["Audit", "Allocate", "AllocateSpace", "AllocateTemplate"].some((name) =>
        canSomewhere("/storage", `Datastore.${name}`),
      ),
  },
  {
    id: "ha",
    label: "HA",
    help: "guide/ha.md",
    view: lazy(() => import("../ha/ha.js").then((m) => m.HaPage)),
    show: audits,
  },
  {
    id: "placement",
    label: "Placement",
    help: "guide/capacity.md",
    view: lazy(() => import("../placement/page.js").then((m) => m.Placement)),
    show: () => audits() && can("/", "VM.Audit"),
  },
  {
    id: "backup",
    label: "Backup",
    help: "guide/backup.md#scheduled-backups",
    view: lazy(() => import("../backup-jobs/jobs.js").then((m) => m.BackupJobs)),
    show: audits,
  },
  {
    id: "replication",
    label: "Replication",
    help: "guide/replication.md",
    view: lazy(() => import("../replication/jobs.js").then((m) => m.ReplicationJobs)),
    show: () => audits() || canSomewhere("/", "VM.Replicate"),
  },
  {
    id: "firewall",
    label: "Firewall",
    help: "guide/firewall.md",
    view: lazy(() => import("../firewall/firewall.js").then((m) => m.ClusterFirewall)),
    show: audits,
  },
  {
    id: "access",
    label: "Access",
    help: "guide/users.md",
    view: lazy(() => import("../access/access.js").then((m) => m.Access)),
    show: () =>
      ["Sys.Audit", "User.Modify", "Group.Allocate"].some((name) => canSomewhere("/access", name)) ||
      canSomewhere("/", "Permissions.Modify") ||
      canSomewhere("/pool", "Pool.Allocate"),
  },
  {
    id: "files",
    label: "Configuration",
    help: "reference/config-store.md",
    view: lazy(() => import("../files/files.js").then((m) => m.Files)),
    show: audits,
  },
  { id: "tasks", label: "Tasks", help: "guide/monitoring.md#tasks", view: () => <TaskList fill />, fill: true },
  {
    id: "log",
    label: "Log",
    help: "guide/monitoring.md#look-by-hand",
    view: lazy(() => import("../cluster/log.js").then((m) => m.ClusterLog)),
  },
  {
    id: "health",
    label: "Health",
    help: "reference/doctor.md",
    view: lazy(() => import("../cluster/health.js").then((m) => m.Health)),
    show: audits,
  },
  {
    id: "notifications",
    label: "Notifications",
    help: "guide/notifications.md",
    view: lazy(() => import("../notifications/notifications.js").then((m) => m.Notifications)),
    show: () => canAny("/mapping/notifications", "Mapping.Audit", "Mapping.Modify"),
  },
];

/** A guest's console, which is also a page of its own. */
export const GuestConsole = lazy(() => import("../console/console.js").then((m) => m.GuestConsole));

/** The topic of a guest's tab that differs between VMs and containers. */
const byKind =
  (vm: Topic, container: Topic) =>
  ({ guest }: GuestProps): Topic =>
    isContainer(guest) ? container : vm;

/** The tabs of a guest. */
export const GUEST_TABS: Tab<GuestProps>[] = [
  {
    id: "summary",
    label: "Summary",
    help: byKind("guide/vms.md", "guide/containers.md"),
    view: lazy(() => import("../guests/summary/summary.js").then((m) => m.GuestSummary)),
  },
  {
    id: "console",
    label: "Console",
    help: "guide/web-ui.md#the-first-vm",
    view: GuestConsole,
    show: ({ guest }) => !guest.template && canGuest(guest, "VM.Console"),
    fill: true,
  },
  {
    id: "hardware",
    label: "Hardware",
    help: byKind("guide/vms.md#choose-the-hardware", "guide/containers.md#mount-points"),
    view: lazy(() => import("../guests/config/hardware.js").then((m) => m.GuestHardware)),
  },
  {
    id: "cloud-init",
    label: "Cloud-init",
    help: "guide/cloud-init.md",
    view: lazy(() => import("../guests/config/cloud-init.js").then((m) => m.GuestCloudInit)),
    show: ({ guest }) => !isContainer(guest),
  },
  {
    id: "options",
    label: "Options",
    help: byKind("guide/vms.md#change-a-vm", "guide/containers.md"),
    view: lazy(() => import("../guests/config/options.js").then((m) => m.GuestOptions)),
  },
  {
    id: "snapshots",
    label: "Snapshots",
    help: byKind("guide/vms.md#snapshots", "guide/containers.md#snapshots-clones-and-backups"),
    view: lazy(() => import("../guests/snapshots/snapshots.js").then((m) => m.GuestSnapshots)),
    show: ({ guest }) => !guest.template,
  },
  {
    id: "backups",
    label: "Backups",
    help: "guide/backup.md",
    view: lazy(() => import("../guests/backups/backups.js").then((m) => m.GuestBackups)),
  },
  {
    id: "firewall",
    label: "Firewall",
    help: "guide/firewall.md#protect-a-guest",
    view: lazy(() => import("../firewall/firewall.js").then((m) => m.GuestFirewall)),
  },
  {
    id: "placement",
    label: "Placement",
    help: "guide/capacity.md#ask-about-one-guest",
    view: lazy(() => import("../placement/explain.js").then((m) => m.GuestPlacement)),
    show: ({ guest }) => !guest.template && audits(),
  },
  {
    id: "tasks",
    label: "Tasks",
    help: "guide/monitoring.md#tasks",
    view: ({ guest }) => <TaskList vmid={guest.vmid} fill />,
    fill: true,
  },
  permissionsTab(({ guest }) => `/vms/${guest.vmid}`, "VM.Allocate"),
];

/** The tabs of a node. */
export const NODE_TABS: Tab<NodeProps>[] = [
  {
    id: "summary",
    label: "Summary",
    help: "guide/maintenance.md",
    view: lazy(() => import("../nodes/summary.js").then((m) => m.NodeSummary)),
    show: auditsNode,
  },
  {
    id: "guests",
    label: "Guests",
    help: "guide/migration.md",
    view: ({ node }) => <GuestList node={node.name} />,
    fill: true,
  },
  {
    id: "network",
    label: "Network",
    help: "guide/bridges.md",
    view: lazy(() => import("../network/page.js").then((m) => m.NodeNetwork)),
    show: auditsNode,
  },
  {
    id: "firewall",
    label: "Firewall",
    help: "guide/firewall.md#protect-the-nodes",
    view: lazy(() => import("../firewall/firewall.js").then((m) => m.NodeFirewall)),
    show: auditsNode,
  },
  {
    id: "services",
    label: "Services",
    help: "guide/monitoring.md#the-host",
    view: lazy(() => import("../host/services.js").then((m) => m.NodeServices)),
    show: auditsNode,
  },
  {
    id: "journal",
    label: "Journal",
    help: "guide/monitoring.md#the-host",
    view: lazy(() => import("../host/journal.js").then((m) => m.NodeJournal)),
    show: ({ node }) => can(`/nodes/${node.name}`, "Sys.Syslog"),
  },
  {
    id: "disks",
    label: "Disks",
    help: "guide/monitoring.md#the-host",
    view: lazy(() => import("../host/disks.js").then((m) => m.NodeDisks)),
    show: auditsNode,
  },
  {
    id: "updates",
    label: "Updates",
    help: "guide/rolling-update.md",
    view: lazy(() => import("../host/updates.js").then((m) => m.NodeUpdates)),
    show: auditsNode,
  },
  {
    id: "certificates",
    label: "Certificates",
    help: "guide/certificates.md",
    view: lazy(() => import("../certificates/certificates.js").then((m) => m.NodeCertificates)),
    show: auditsNode,
  },
  {
    id: "tasks",
    label: "Tasks",
    help: "guide/monitoring.md#tasks",
    view: ({ node }) => <TaskList node={node.name} fill />,
    fill: true,
  },
  permissionsTab(({ node }) => `/nodes/${node.name}`),
];

/** The tabs of a storage. */
export const STORAGE_TABS: Tab<StorageProps>[] = [
  {
    id: "summary",
    label: "Summary",
    help: "guide/storage.md",
    view: lazy(() => import("../storage/summary.js").then((m) => m.StorageSummary)),
  },
  {
    id: "content",
    label: "Content",
    help: "guide/storage.md#content",
    view: lazy(() => import("../storage/content.js").then((m) => m.StorageContent)),
  },
  permissionsTab(({ storage }) => `/storage/${storage.name}`, "Datastore.Allocate"),
];

/** The tabs of a pool. */
export const POOL_TABS: Tab<PoolProps>[] = [
  {
    id: "guests",
    label: "Guests",
    help: "guide/users.md#grant-less-than-everything",
    view: ({ pool }) => <GuestList pool={pool.name} />,
    fill: true,
  },
  {
    id: "members",
    label: "Members",
    help: "guide/users.md#grant-less-than-everything",
    view: lazy(() => import("../access/pool.js").then((m) => m.PoolMembers)),
  },
  permissionsTab(({ pool }) => `/pool/${pool.name}`, "Pool.Allocate"),
];
