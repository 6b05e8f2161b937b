/** The call that creates a guest and prepares it for its first start. */
import type { CallOptions } from "@connectrpc/connect";

import { StatusService } from "../../../gen/quorate/config/v1/status_pb.js";
import { BackupService, CloneMode } from "../../../gen/quorate/guest/v1/backup_pb.js";
import { GuestService, GuestType } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { client } from "../../api/client.js";
import { type ErrorTexts, errorText, type Failure, reasonOf } from "../../api/errors.js";
import { can, refreshPermissions } from "../../state/permissions.js";
import { findGuest, guests } from "../../state/resources.js";
import { href } from "../../state/router.js";
import { runTask } from "../../tasks/start.js";
import { toast } from "../../ui/index.js";
import { type Change, type Config, isDrive } from "../config/model.js";
import { formatOn } from "../config/sources.js";
import { entriesOf } from "../config/store.js";
import {
  type CONTAINER,
  type Common,
  cloudInitOf,
  containerConfig,
  diskOf,
  optionsOf,
  type Vm,
  vmConfig,
} from "./plan.js";

/** Texts for the failures of a creation. */
export const CREATE_ERRORS: ErrorTexts = {
  GUEST_EXISTS: "This VMID is in use. Choose another, or leave the field empty.",
};

const FIELD_OF_KEY = new Map(
  Object.entries({
    name: "name",
    hostname: "name",
    vmid: "vmid",
    cpu: "cpu",
    cores: "cores",
    memory: "memory",
    net0: "bridge",
    sshkeys: "keys",
    cipassword: "password",
    ipconfig0: "address",
    nameserver: "nameserver",
    bios: "bios",
    efidisk0: "bios",
    tpmstate0: "tpm",
    template: "image",
    ide2: "image",
  }),
);

/** The field that a failure is about. A failed task names the key only at the start of its message. */
export function fieldOf({ reason, metadata, message }: Failure): string | undefined {
  if (reason === "GUEST_EXISTS" || reason === "VMID_INVALID") return "vmid";
  if (reason === "POOL_UNKNOWN") return "pool";
  if (reason.startsWith("STORAGE_")) return "storage";
  if (["IMAGE_UNSAFE", "VOLUME_UNKNOWN", "TRANSFER_FAILED", "CHECKSUM_MISMATCH"].includes(reason)) return "image";
  if (metadata.path?.startsWith("/sdn/")) return "bridge";
  const key = metadata.key ?? /^(\w+): /.exec(message)?.[1] ?? "";
  return FIELD_OF_KEY.get(key) ?? (reason === "KEY_INVALID" && (isDrive(key) || key === "rootfs") ? "size" : undefined);
}

/** An unused VMID. It is not reserved. */
export const nextVmid = async (signal?: AbortSignal) => (await client(StatusService).getNextVmid({}, { signal })).vmid;

/** Whether the user will have a privilege on the new guest, through its VMID or its pool. */
export const mayOnNew = ({ vmid, pool }: Common, privilege: string) =>
  can(`/vms/${vmid || 0}`, privilege) || (pool !== "" && can(`/pool/${pool}`, privilege));

/** Whether the user can put a guest under HA. */
export const mayUseHa = () => can("/", "Sys.Console");

/** How long to wait for a new guest to appear in the live store. */
const ARRIVAL_TIMEOUT = 5000;

/** Waits until the live store has a guest whose creation has ended, or for a few seconds. */
export function arrival(vmid: number): Promise<void> {
  let unsubscribe = () => {};
  return new Promise<void>((resolve) => {
    setTimeout(resolve, ARRIVAL_TIMEOUT);
    unsubscribe = guests.subscribe(() => (findGuest(vmid)?.lock ?? "create") !== "create" && resolve());
  }).then(() => unsubscribe());
}

/** The fields of `GuestSetup`. */
interface Setup {
  entries: { key: string; value: string }[];
  minDiskMib: Record<string, bigint>;
  ha: boolean;
  start: boolean;
}

/** A request that creates a guest, without its setup. */
interface Creation {
  vmid: number;
  type: "vm" | "ct";
  call: (setup: Setup, options: CallOptions) => Promise<unknown> | AsyncIterable<unknown>;
}

/** Creates a guest and returns its VMID. Once it exists, a failure of its setup does not fail the form. */
async function create({ vmid, type, call }: Creation, values: Common, steps: Partial<Setup>): Promise<number> {
  const start = values.start && mayOnNew(values, "VM.PowerMgmt");
  const setup = { entries: [], minDiskMib: {}, ...steps, ha: values.ha && mayUseHa(), start };
  let problem = "";
  try {
    await runTask(`Create ${type === "vm" ? "VM" : "container"} ${vmid}`, (options) => call(setup, options));
  } catch (error) {
    if (reasonOf(error) !== "SETUP_FAILED") throw error;
    problem = errorText(error);
  }
  await Promise.all([arrival(vmid), refreshPermissions()]);
  const created = `${type === "vm" ? "VM" : "Container"} ${vmid} was created`;
  toast(problem || `${created}.`, problem ? "bad" : "good", { label: "Open", href: href.guest(vmid) });
  return vmid;
}

/** Creates a VM and returns its VMID. `inherited` is the configuration of a template that uses cloud-init. */
export async function createVm(values: Vm, inherited?: Config): Promise<number> {
  const { node, pool, source } = values;
  const vmid = Number(values.vmid);
  if (source !== "template") {
    const entries = entriesOf(vmConfig(values, formatOn(values.storage)));
    const call: Creation["call"] = (setup, options) =>
      client(GuestService, node).create({ vmid, pool, entries, setup }, options);
    const minDiskMib = source === "cloud" ? { [diskOf(values)]: BigInt(Math.ceil(Number(values.size) * 1024)) } : {};
    return create({ vmid, type: "vm", call }, values, { minDiskMib });
  }
  const template = Number(values.template);
  const home = findGuest(template)?.node;
  const request = {
    vmid: template,
    newVmid: vmid,
    name: values.name.trim(),
    pool,
    storage: values.copy,
    target: node === home ? "" : node,
    mode: values.copy ? CloneMode.FULL : CloneMode.AUTO,
  };
  const call: Creation["call"] = (setup, options) =>
    client(BackupService, home).cloneGuest({ ...request, setup }, options);
  const entries = entriesOf({
    ...optionsOf(values),
    ...(inherited && cloudInitOf(values, inherited.get("ipconfig0"))),
  });
  return create({ vmid, type: "vm", call }, values, { entries });
}

/** Creates a VM with a complete configuration, and returns its VMID. */
export function createConfigured(values: Common, config: Change): Promise<number> {
  const request = { vmid: Number(values.vmid), pool: values.pool, entries: entriesOf(config) };
  const call: Creation["call"] = (setup, options) =>
    client(GuestService, values.node).create({ ...request, setup }, options);
  return create({ vmid: request.vmid, type: "vm", call }, values, {});
}

/** Creates a container and returns its VMID. */
export async function createContainer(values: typeof CONTAINER): Promise<number> {
  const { node, pool } = values;
  const vmid = Number(values.vmid);
  const request = {
    vmid,
    type: GuestType.CONTAINER,
    pool,
    template: values.image,
    entries: entriesOf(containerConfig(values)),
    credentials: { password: values.password, sshPublicKeys: values.keys.trim() },
  };
  const call: Creation["call"] = (setup, options) => client(GuestService, node).create({ ...request, setup }, options);
  return create({ vmid, type: "ct", call }, values, {});
}
