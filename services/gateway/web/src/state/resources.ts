// The live store of all guests, nodes, storages and pools, fed by one stream.
import { batch, computed, signal } from "@preact/signals";

import {
  type GuestResource,
  GuestResource_State as GuestState,
  type NodeResource,
  NodeResource_State as NodeState,
  type PoolResource,
  type StorageResource,
  StorageResource_State as StorageState,
  type WatchResourcesResponse,
} from "../../gen/quorate/usage/v1/usage_pb.js";
import { compareText } from "../ui/format.js";
import type { Tone } from "../ui/parts.js";

/** Props of a guest's view. */
export type GuestProps = { guest: GuestResource };
/** Props of a node's view. */
export type NodeProps = { node: NodeResource };
/** Props of a storage's view. */
export type StorageProps = { storage: StorageResource };
/** Props of a pool's view. */
export type PoolProps = { pool: PoolResource };

/** Resources of one type, by key and sorted. */
function collection<K, T>(keyOf: (item: T) => K, order: (a: T, b: T) => number) {
  const byKey = signal(new Map<K, T>());
  let snapshot: Map<K, T> | undefined;
  return {
    sorted: computed(() => [...byKey.value.values()].sort(order)),
    find: (key: K) => byKey.value.get(key),
    apply({ snapshotStart, snapshotEnd }: WatchResourcesResponse, changed: T[], removed: K[]) {
      if (snapshotStart) snapshot = new Map();
      if (!snapshot && changed.length + removed.length === 0) return;
      const next = snapshot ?? new Map(byKey.peek());
      for (const key of removed) next.delete(key);
      for (const item of changed) next.set(keyOf(item), item);
      if (snapshotEnd) snapshot = undefined;
      if (!snapshot) byKey.value = next;
    },
  };
}

const byName = (a: { name: string }, b: { name: string }) => compareText(a.name, b.name);
const storageKey = ({ node, name }: { node: string; name: string }) => `${node}/${name}`;
const guestStore = collection<number, GuestResource>(
  (guest) => guest.vmid,
  (a, b) => a.vmid - b.vmid,
);
const nodeStore = collection<string, NodeResource>((node) => node.name, byName);
const storageStore = collection<string, StorageResource>(
  storageKey,
  (a, b) => compareText(a.node, b.node) || byName(a, b),
);
const poolStore = collection<string, PoolResource>((pool) => pool.name, byName);

/** All guests, by VMID. */
export const guests = guestStore.sorted;
/** All nodes, by name. */
export const nodes = nodeStore.sorted;
/** All storages, by node and name. A shared storage appears once for each node. */
export const storages = storageStore.sorted;
/** All pools, by name. */
export const pools = poolStore.sorted;
/** Whether the first snapshot has arrived. */
export const loaded = signal(false);

const onlineNames = computed(() =>
  nodes.value.flatMap(({ name, state }) => (state === NodeState.ONLINE ? [name] : [])).join(),
);
/** The names of the online nodes. It does not change with their usage. */
export const onlineNodes = computed(() => (onlineNames.value ? onlineNames.value.split(",") : []));

/** The guest with a VMID. */
export const findGuest = guestStore.find;
/** The node with a name. */
export const findNode = nodeStore.find;
/** A storage as one node sees it. */
export const findStorage = (node: string, name: string) => storageStore.find(storageKey({ node, name }));
/** The pool with a name. */
export const findPool = poolStore.find;

/** Applies one message of `WatchResources`. */
export function applyResources(message: WatchResourcesResponse): void {
  batch(() => {
    guestStore.apply(message, message.guests, message.removedGuests);
    nodeStore.apply(message, message.nodes, message.removedNodes);
    storageStore.apply(message, message.storages, message.removedStorages.map(storageKey));
    poolStore.apply(message, message.pools, message.removedPools);
    if (message.snapshotEnd) loaded.value = true;
  });
}

/** Whether a guest is a container. */
export const isContainer = (guest: GuestResource): boolean => guest.type === "lxc";
/** Whether a guest has a process: it is running or paused. */
export const isRunning = ({ state }: GuestResource): boolean =>
  state === GuestState.RUNNING || state === GuestState.PAUSED;
/** Whether a guest has a name of its own. */
export const isNamed = ({ vmid, name }: GuestResource): boolean => name !== `VM ${vmid}` && name !== `CT ${vmid}`;
/** `100 (web)`, or `100` for a guest without a name. */
export const guestLabel = (guest: GuestResource): string =>
  isNamed(guest) ? `${guest.vmid} (${guest.name})` : `${guest.vmid}`;
/** What a guest is, in a word. */
export const guestKind = (guest: GuestResource) =>
  guest.template ? "Template" : isContainer(guest) ? "Container" : "VM";
/** The path of a guest's configuration in the config store. */
export const guestFile = (guest: GuestResource): string =>
  `nodes/${guest.node}/${isContainer(guest) ? "lxc" : "qemu-server"}/${guest.vmid}.conf`;

/** A state in a word, and its color. */
export type StatusText = { tone: Tone; text: string };

const LOCKS: Record<string, string> = {
  backup: "Backing up",
  clone: "Cloning",
  create: "Creating",
  migrate: "Migrating",
  rollback: "Rolling back",
  snapshot: "Taking snapshot",
};

/** Whether HA starts and stops a guest. */
export const isManaged = ({ haState }: GuestResource): boolean => haState !== "" && haState !== "ignored";

/** The state of a guest. */
export function guestStatus({ state, lock, template, haState, incarnation }: GuestResource): StatusText {
  if (haState === "error") return { tone: "bad", text: "HA error" };
  // Only HA's verdict tells whether the guest is being recovered.
  if (haState === "fence" || haState === "recovery") return { tone: "warn", text: "Node lost" };
  if (template && !lock) return { tone: "off", text: "Template" };
  if (state === GuestState.UNSPECIFIED) return { tone: "warn", text: "Unknown" };
  // A disk move and a restore take the lock of a creation.
  if (lock === "create" && incarnation !== undefined) return { tone: "busy", text: "Copying disks" };
  if (lock)
    return Object.hasOwn(LOCKS, lock)
      ? { tone: "busy", text: `${LOCKS[lock]}` }
      : { tone: "warn", text: `Locked (${lock})` };
  if (state === GuestState.PAUSED) return { tone: "warn", text: "Paused" };
  return state === GuestState.RUNNING ? { tone: "good", text: "Running" } : { tone: "off", text: "Stopped" };
}

/** Whether a node is in maintenance. An earlier release has that mode only in HA. */
export const inMaintenance = (node: NodeResource): boolean => node.maintenance || node.haState === "maintenance";

/** The state of a node. */
export function nodeStatus(node: NodeResource): StatusText {
  const { state, maintenancePhase: phase } = node;
  if (state === NodeState.OFFLINE) return { tone: "bad", text: "Offline" };
  if (state === NodeState.UNSPECIFIED) return { tone: "warn", text: "Not reporting" };
  if (inMaintenance(node))
    return {
      tone: "warn",
      text: phase === "draining" || phase === "blocked" ? `Maintenance (${phase})` : "Maintenance",
    };
  if (phase === "blocked") return { tone: "warn", text: "Online (guests cannot return)" };
  return phase ? { tone: "busy", text: "Online (guests returning)" } : { tone: "good", text: "Online" };
}

/** The state of a storage. */
export function storageStatus({ state }: StorageResource): StatusText {
  if (state === StorageState.AVAILABLE) return { tone: "good", text: "Available" };
  return state === StorageState.UNAVAILABLE ? { tone: "bad", text: "Unavailable" } : { tone: "off", text: "Unknown" };
}
