// The storages, pools and VMIDs that the dialogs offer.
import { useEffect } from "preact/hooks";

import { StatusService } from "../../../gen/quorate/config/v1/status_pb.js";
import { type StorageResource, StorageResource_State } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../../api/client.js";
import { can, canAny, grantedPools } from "../../state/permissions.js";
import { findGuest, pools, storages } from "../../state/resources.js";
import { bytes } from "../../ui/format.js";

/** The storages of a node on which the user may create this type of content, shared ones first. */
export function writableStorages(node: string, content: string): StorageResource[] {
  // guestd also puts container volumes on a storage for images.
  const accepts = (storage: StorageResource) =>
    storage.content.some((type) => type === content || (content === "rootdir" && type === "images"));
  const fits = (storage: StorageResource) =>
    storage.node === node && accepts(storage) && storage.state === StorageResource_State.AVAILABLE;
  return storages.value
    .filter((storage) => fits(storage) && can(`/storage/${storage.name}`, "Datastore.AllocateSpace"))
    .sort((a, b) => Number(b.shared) - Number(a.shared));
}

/** A storage as an option of a select field. */
export function storageOption({ name, shared, totalBytes, usedBytes }: StorageResource) {
  return { value: name, label: `${name} (${shared ? "shared, " : ""}${bytes(Number(totalBytes - usedBytes))} free)` };
}

/** The pools that a new guest may join. */
export function joinablePools(): string[] {
  const named = can("/pool", "Pool.Audit") ? [] : grantedPools.value;
  const all = new Set([...pools.value.map(({ name }) => name), ...named]);
  return [...all].filter((name) => canAny(`/pool/${name}`, "VM.Allocate", "Pool.Allocate")).sort();
}

/** These pools as options of a select field, after "None". */
export const poolOptions = () => ["", ...joinablePools()].map((value) => ({ value, label: value || "None" }));

/** The pool to propose: the preferred one if it is allowed, or any one for a user who may create guests only in pools. */
export function defaultPool(preferred = ""): string {
  const allowed = joinablePools();
  return allowed.includes(preferred) ? preferred : can("/vms", "VM.Allocate") ? "" : (allowed[0] ?? "");
}

/** Why a text is no VMID for a new guest; `false` if it is. */
export function vmidProblem(text: string): string | false {
  if (!/^[1-9]\d{2,8}$/.test(text)) return "Enter a number from 100 to 999999999.";
  return findGuest(Number(text)) !== undefined && `Guest ${text} already exists.`;
}

/** The validation error for a guest's name; `false` if it is valid or empty. */
export function nameProblem(text: string): string | false {
  const isValid = !text || text.split(".").every((label) => /^[a-z\d]([a-z\d-]*[a-z\d])?$/i.test(label));
  return !isValid && "Use letters, digits and hyphens, as in a host name.";
}

/** Proposes the next free VMID once. If the query fails, the field stays empty and the user enters one. */
export function useNextVmid(propose: (vmid: string) => void): void {
  useEffect(() => {
    const stop = new AbortController();
    client(StatusService)
      .getNextVmid({}, { signal: stop.signal })
      .then(
        ({ vmid }) => propose(String(vmid)),
        () => {},
      );
    return () => stop.abort();
  }, []);
}
