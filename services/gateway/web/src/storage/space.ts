// Storages across nodes.
import { type StorageResource, StorageResource_State as State } from "../../gen/quorate/usage/v1/usage_pb.js";

/** Each local storage, and one instance of each shared storage: an available one, if there is any. */
export function distinctStorages(storages: StorageResource[]): StorageResource[] {
  const distinct = new Map<string, StorageResource>();
  for (const storage of storages) {
    const key = storage.shared ? storage.name : `${storage.node}/${storage.name}`;
    if (distinct.get(key)?.state !== State.AVAILABLE) distinct.set(key, storage);
  }
  return [...distinct.values()];
}

/** The used share of a storage, from 0 to 1. */
export function usedShare({ usedBytes, totalBytes }: StorageResource): number {
  return totalBytes ? Number(usedBytes) / Number(totalBytes) : 0;
}

/** The names of the content types, in the order in which they are shown. */
export const CONTENT: Record<string, string> = {
  iso: "ISO images",
  import: "Cloud images",
  images: "VM disks",
  rootdir: "Container volumes",
  vztmpl: "Container templates",
  backup: "Backups",
  snippets: "Snippets",
};

/** Content types by their names. */
export function contentText(content: string[]): string {
  const names = Object.entries(CONTENT).flatMap(([type, name]) => (content.includes(type) ? [name] : []));
  return names.join(", ") || "None";
}
