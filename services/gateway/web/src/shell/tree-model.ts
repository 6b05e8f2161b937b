// The rows of the resource tree, for each way of grouping.
import type {
  GuestResource,
  NodeResource,
  PoolResource,
  StorageResource,
} from "../../gen/quorate/usage/v1/usage_pb.js";
import { isContainer } from "../state/resources.js";
import { compareText } from "../ui/format.js";

/** The ways of grouping. */
export const GROUPINGS = ["node", "type", "pool", "tag"] as const;

/** Everything that the tree shows. */
export interface Resources {
  guests: GuestResource[];
  nodes: NodeResource[];
  storages: StorageResource[];
  pools: PoolResource[];
}

/** A heading that is no object of the cluster. */
export interface Folder {
  $typeName: "cluster" | "folder" | "tag";
  name: string;
}

/** What a row shows. */
export type Item = GuestResource | NodeResource | StorageResource | PoolResource | Folder;

/** An item below the cluster, with the items below it. */
export interface Branch {
  item: Item;
  children: Item[];
}

/** A visible row. */
export interface Row {
  item: Item;
  /** The branch of a leaf. A guest with several tags has several rows. */
  parent?: Item;
  level: number;
  position: number;
  siblings: number;
  /** The number of its children. */
  size: number;
  /** Undefined for a leaf. */
  expanded?: boolean;
}

/** Identifies an item across updates. That of an object is the start of its URL. */
export function idOf(item: Item): string {
  switch (item.$typeName) {
    case "quorate.usage.v1.GuestResource":
      return `guest/${item.vmid}`;
    case "quorate.usage.v1.NodeResource":
      return `node/${item.name}`;
    case "quorate.usage.v1.StorageResource":
      return `storage/${item.node}/${item.name}`;
    case "quorate.usage.v1.PoolResource":
      return `pool/${item.name}`;
    case "cluster":
      return "cluster";
    default:
      return `${item.$typeName}/${item.name}`;
  }
}

function groups<T>(items: T[], keys: (item: T) => string[]): Map<string, T[]> {
  const result = new Map<string, T[]>();
  for (const item of items) {
    for (const key of keys(item)) {
      const group = result.get(key);
      if (group) group.push(item);
      else result.set(key, [item]);
    }
  }
  return result;
}

const folder = (name: string, children: Item[] = []): Branch[] =>
  children.length ? [{ item: { $typeName: "folder", name }, children }] : [];
const names = (map: Map<string, unknown>) => [...map.keys()].filter(Boolean).sort(compareText);

/** Groups the resources. Every guest appears, even if its node or pool is not listed. */
export function branches(
  grouping: (typeof GROUPINGS)[number],
  { guests, nodes, storages, pools }: Resources,
): Branch[] {
  const under = (owners: (NodeResource | PoolResource)[], members: Map<string, Item[]>) => [
    ...owners.map((item) => ({ item, children: members.get(item.name) ?? [] })),
    ...names(members).flatMap((name) =>
      owners.some((owner) => owner.name === name) ? [] : folder(name, members.get(name)),
    ),
  ];
  if (grouping === "node") {
    const byNode = groups([...guests, ...storages], (item) => [item.node]);
    return [...under(nodes, byNode), ...folder("Pools", pools)];
  }
  if (grouping === "pool") {
    const byPool = groups(guests, (guest) => [guest.pool]);
    return [...under(pools, byPool), ...folder("No pool", byPool.get(""))];
  }
  if (grouping === "tag") {
    const byTag = groups(guests, ({ tags }) => (tags.length ? [...new Set(tags)] : [""]));
    return [
      ...names(byTag).map((name): Branch => ({ item: { $typeName: "tag", name }, children: byTag.get(name) ?? [] })),
      ...folder("No tags", byTag.get("")),
    ];
  }
  const byType = groups(guests, (guest) => [guest.template ? "Templates" : isContainer(guest) ? "Containers" : "VMs"]);
  return [
    ...folder("Nodes", nodes),
    ...["VMs", "Containers", "Templates"].flatMap((name) => folder(name, byType.get(name))),
    ...folder("Storages", storages),
    ...folder("Pools", pools),
  ];
}

/** The visible rows: the cluster, its branches, and the children of those that are open. */
export function flatten(cluster: string, all: Branch[], isOpen: (id: string) => boolean): Row[] {
  const rows: Row[] = [
    { item: { $typeName: "cluster", name: cluster }, level: 1, position: 1, siblings: 1, size: 0, expanded: true },
  ];
  for (const [index, { item, children }] of all.entries()) {
    const expanded = children.length ? isOpen(idOf(item)) : undefined;
    rows.push({ item, level: 2, position: index + 1, siblings: all.length, size: children.length, expanded });
    if (!expanded) continue;
    let position = 0;
    for (const child of children)
      rows.push({ item: child, parent: item, level: 3, position: ++position, siblings: children.length, size: 0 });
  }
  return rows;
}
