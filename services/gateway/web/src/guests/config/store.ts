/** Reading and writing a guest's configuration. */
import { type ConfigEntry, GuestService, GuestType, VolumeDeletion } from "../../../gen/quorate/guest/v1/guest_pb.js";
import type { GuestResource } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { client, guestClient } from "../../api/client.js";
import { type ErrorTexts, reasonOf, sentence } from "../../api/errors.js";
import { can, canGuest } from "../../state/permissions.js";
import { readOnly } from "../../state/quorum.js";
import { guestFile, isContainer } from "../../state/resources.js";
import { toast, useQuery } from "../../ui/index.js";
import { type Change, type ConfigState, driveKind, isDrive, privilegesFor } from "./model.js";
import { rowOf } from "./table.js";

/** A guest with its configuration. */
export interface Subject {
  guest: GuestResource;
  state: ConfigState;
  /** Reads the configuration again. */
  reload(): unknown;
}

/** Texts for the failures of a change. */
export const CHANGE_ERRORS: ErrorTexts = {
  DIGEST_MISMATCH: "The configuration keeps changing. Try again.",
  GUEST_PROTECTED: "The guest is protected. Turn off Protection in its options first.",
  GUEST_LOCKED: (failure) => `The guest is locked (${failure.metadata.lock}). Try again when that operation has ended.`,
};

/** The guest's type in requests. */
export const typeOf = (guest: GuestResource) => (isContainer(guest) ? GuestType.CONTAINER : GuestType.VIRTUAL_MACHINE);

/** The entries of a request: the keys of a change that have a value. */
export const entriesOf = (change: Change) =>
  Object.entries(change).flatMap(([key, value]) => (value ? [{ key, value }] : []));

/** Reads a configuration from the node that owns the guest. */
export async function loadConfig(vmid: number, signal?: AbortSignal): Promise<ConfigState> {
  const response = await client(GuestService).getConfig({ vmid, current: true }, { signal });
  const pairs = (entries: ConfigEntry[]) => entries.map(({ key, value }) => [key, value] as const);
  const next = new Map([...pairs(response.entries), ...pairs(response.pending)]);
  for (const key of response.pendingDeletions) next.delete(key);
  const pending = [...response.pending.map(({ key }) => key), ...response.pendingDeletions];
  return { current: new Map(pairs(response.entries)), next, pending, lxc: response.lxc, digest: response.digest };
}

/** The live configuration of a guest. */
export const useConfig = (guest: GuestResource) =>
  useQuery((signal) => loadConfig(guest.vmid, signal), [guest.vmid, guest.node], { watch: guestFile(guest) });

/** Somebody else has changed the keys that were being edited. */
export class Conflict extends Error {
  readonly state: ConfigState;

  constructor(state: ConfigState) {
    super("Somebody else has changed this setting in the meantime. Review it, then try again.");
    this.state = state;
  }
}

/**
 * Runs a call that carries the digest of a configuration. If the file has changed since, the call is repeated with the
 * new one, provided that `keys` still have the values that the user saw; otherwise this throws a `Conflict`.
 */
export async function guarded<T>(subject: Subject, keys: string[], call: (state: ConfigState) => Promise<T>) {
  const { guest, state, reload } = subject;
  try {
    return await call(state);
  } catch (error) {
    if (reasonOf(error) !== "DIGEST_MISMATCH") throw error;
    const fresh = await loadConfig(guest.vmid);
    if (keys.some((key) => fresh.next.get(key) !== state.next.get(key))) throw new Conflict(fresh);
    return await call(fresh);
  } finally {
    // The next edit must start from the new values.
    await reload();
  }
}

interface SaveOptions {
  revert?: string[];
  /** Also deletes the volumes of removed `unusedN` keys. */
  deleteVolumes?: boolean;
}

/** Writes a change that the user has based on the values of `keys`, and shows the daemon's warnings. */
export const save = (subject: Subject, keys: string[], make: (state: ConfigState) => Change, more: SaveOptions = {}) =>
  guarded(subject, keys, async (state) => {
    const change = make(state);
    if (Object.keys(change).length === 0 && !more.revert) return;
    const { warnings } = await guestClient(GuestService, subject.guest).setConfig({
      vmid: subject.guest.vmid,
      type: typeOf(subject.guest),
      digest: state.digest,
      entries: entriesOf(change),
      delete: Object.keys(change).filter((key) => !change[key]),
      revert: more.revert,
      volumeDeletion: more.deleteVolumes ? VolumeDeletion.UNUSED : VolumeDeletion.UNSPECIFIED,
    });
    for (const warning of warnings) toast(sentence(warning), "warn");
  });

/** Whether the user may change a key that has, or would get, this value. */
export function mayChange(guest: GuestResource, key: string, value?: string): boolean {
  if (rowOf(isContainer(guest), key)?.sysModify && !can("/", "Sys.Modify")) return false;
  if (isDrive(key) && driveKind(key, value) === "cloudinit" && !canGuest(guest, "VM.Config.Cloudinit")) return false;
  return privilegesFor(isContainer(guest), key, value).some((privilege) => canGuest(guest, privilege));
}

/** Why the guest cannot be changed at the moment; false if it can. */
export const blocked = (guest: GuestResource) =>
  readOnly.value || (guest.lock !== "" && `The guest is locked (${guest.lock}).`);
