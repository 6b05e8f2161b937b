// What the user may do. This only decides what the UI offers; the gateway checks every call.
import { computed, signal } from "@preact/signals";

import { PermissionService } from "../../gen/quorate/access/v1/permission_pb.js";
import { client } from "../api/client.js";
import { allows, allowsSomewhere, type Grants } from "./acl.js";

const grants = signal<Grants | undefined>(undefined);
const NONE: Grants = new Map();

/** Whether the permissions have been read. */
export const permissionsLoaded = computed(() => grants.value !== undefined);
/** Why the last attempt to read them failed. */
export const permissionsError = signal<unknown>(undefined);

let latest = 0;

/** Reads the permissions again. After a failure, the known ones stay. */
export async function refreshPermissions(): Promise<void> {
  const attempt = ++latest;
  try {
    const { paths } = await client(PermissionService).getPermissions({ omitInherited: true }, { timeoutMs: 30_000 });
    if (attempt !== latest && grants.peek()) return;
    grants.value = new Map(paths.map(({ path, privileges }) => [path, privileges]));
    permissionsError.value = undefined;
  } catch (error) {
    permissionsError.value = error;
  }
}

/** Whether the user has a privilege on an ACL path. */
export const can = (path: string, privilege: string): boolean => allows(grants.value ?? NONE, path, privilege);

/** Whether the user has one of the privileges on a path. */
export const canAny = (path: string, ...privileges: string[]): boolean => privileges.some((name) => can(path, name));

/** Whether the user has a privilege on a path or anywhere below it. */
export const canSomewhere = (prefix: string, privilege: string): boolean =>
  allowsSomewhere(grants.value ?? NONE, prefix, privilege);

/** Whether the user may confirm an action with the host's root password. */
export const mayActAsRoot = (): boolean => can("/", "Sys.Modify");

/** Whether the user has a privilege on a guest, directly or through its pool. */
export const canGuest = (guest: { vmid: number }, privilege: string): boolean => can(`/vms/${guest.vmid}`, privilege);

/** The pools that the user's permissions name. Without `Pool.Audit`, nothing else does. */
export const grantedPools = computed(() =>
  [...(grants.value ?? NONE).keys()].flatMap((path) => /^\/pool\/(.+)/.exec(path)?.[1] ?? []),
);
