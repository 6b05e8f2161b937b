// The nodes that can hold a replica.
import { findStorage, onlineNodes } from "../state/resources.js";

/** The label of the choice of a replica's node. */
export const REPLICA_LABEL = "Replicate local disks to";
/** Its hint. */
export const REPLICA_HINT = "Every write goes to both nodes, so HA can restart the VM there without losing one.";

/** The other online nodes that have all of these local storages of `node`; none if one of them is shared or unknown. */
export function replicaNodes(node: string, storages: string[]): string[] {
  const hasAll = (name: string) => storages.every((storage) => findStorage(name, storage)?.shared === false);
  return hasAll(node) ? onlineNodes.value.filter((name) => name !== node && hasAll(name)) : [];
}

/** The options of that choice. */
export const replicaOptions = (nodes: string[]) => [{ value: "", label: "No other node" }, ...nodes];
