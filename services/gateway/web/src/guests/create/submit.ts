/** The calls that create a guest and prepare it for its first start. */
import { StatusService } from "../../../gen/quorate/config/v1/status_pb.js";
import { BackupService, CloneMode } from "../../../gen/quorate/guest/v1/backup_pb.js";
import { GuestService, GuestType } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { HaService } from "../../../gen/quorate/ha/v1/ha_pb.js";
import { client } from "../../api/client.js";
import { type ErrorTexts, errorText, type Failure } from "../../api/errors.js";
import { can, refreshPermissions } from "../../state/permissions.js";
import { findGuest, guests } from "../../state/resources.js";
import { href } from "../../state/router.js";
import { runTask, startTask } from "../../tasks/start.js";
import { toast } from "../../ui/index.js";
import { type Config, isDrive, propertiesOf, sizeBytes } from "../config/model.js";
import { formatOn } from "../config/sources.js";
import { entriesOf, loadConfig } from "../config/store.js";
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
  if (reason === "IMAGE_UNSAFE" || reason === "VOLUME_UNKNOWN") return "image";
  if (metadata.path?.startsWith("/sdn/")) return "bridge";
  const key = metadata.key ?? /^(\w+): /.exec(message)?.[1] ?? "";
  return FIELD_OF_KEY.get(key) ?? (reason === "KEY_INVALID" && (isDrive(key) || key === "rootfs") ? "size" : undefined);
}

/** The lowest free VMID. It is not reserved. */
export const nextVmid = async (signal?: AbortSignal) => (await client(StatusService).getNextVmid({}, { signal })).vmid;

/** Whether the user will have a privilege on the new guest, through its VMID or its pool. */
export const mayOnNew = ({ vmid, pool }: Common, privilege: string) =>
  can(`/vms/${vmid || 0}`, privilege) || (pool !== "" && can(`/pool/${pool}`, privilege));

/** Whether the user can put a guest under HA. */
export const mayUseHa = () => can("/", "Sys.Console");

/** How long to wait for a new guest to appear in the live store. */
const ARRIVAL_TIMEOUT = 5000;

function arrival(vmid: number): Promise<void> {
  let unsubscribe = () => {};
  return new Promise<void>((resolve) => {
    setTimeout(resolve, ARRIVAL_TIMEOUT);
    unsubscribe = guests.subscribe(() => findGuest(vmid) && resolve());
  }).then(() => unsubscribe());
}

interface Step {
  /** Completes "The guest was created, but …". */
  failure: string;
  run: () => Promise<unknown>;
}

/** Runs the steps that follow a creation. The guest exists by now, so a failure ends them but does not fail the form. */
async function complete(vmid: number, label: string, steps: (Step | false)[]): Promise<number> {
  await Promise.all([arrival(vmid), refreshPermissions()]);
  const link = { label: "Open", href: href.guest(vmid) };
  for (const step of steps) {
    try {
      if (step) await step.run();
    } catch (error) {
      toast(`${label} was created, but ${step ? step.failure : ""}. ${errorText(error)}`, "bad", link);
      return vmid;
    }
  }
  toast(`${label} was created.`, "good", link);
  return vmid;
}

/** The last step: HA takes the guest and starts it, or it is started directly. */
function launch(values: Common, type: "vm" | "ct", vmid: number): Step | false {
  const starts = values.start && mayOnNew(values, "VM.PowerMgmt");
  if (values.ha && mayUseHa()) {
    const settings = [{ key: "state", value: starts ? "started" : "stopped" }];
    return {
      failure: "HA does not manage it, and it was not started",
      run: () => client(HaService).setResource({ sid: `${type}:${vmid}`, add: true, settings }),
    };
  }
  const title = `Start ${type === "vm" ? "VM" : "container"} ${vmid}`;
  const run = () => startTask(title, (options) => client(GuestService).start({ vmid }, options), { quiet: true });
  return starts && { failure: "it did not start", run };
}

/** Grows an imported disk to the requested size. A larger image keeps its own. */
async function grow(vmid: number, disk: string, gib: number) {
  const { current, digest } = await loadConfig(vmid);
  const mib = Math.ceil(gib * 1024);
  if (mib * 2 ** 20 <= sizeBytes(propertiesOf(disk, current.get(disk)).get("size"))) return;
  await client(GuestService).resizeDisk({ vmid, disk, digest, size: `${mib}M` });
}

/** Creates a VM and returns its VMID. `inherited` is the configuration of a template that uses cloud-init. */
export async function createVm(values: Vm, inherited?: Config): Promise<number> {
  const { node, pool, source } = values;
  const vmid = Number(values.vmid) || (await nextVmid());
  const label = `VM ${vmid}`;
  const steps: (Step | false)[] = [];
  if (source === "template") {
    const template = Number(values.template);
    const home = findGuest(template)?.node;
    const request = {
      vmid: template,
      newVmid: vmid,
      name: values.name.trim(),
      pool,
      storage: values.copy,
      target: node === home ? "" : node,
    };
    await runTask(`Create ${label}`, (options) =>
      client(BackupService, home).cloneGuest(
        { ...request, mode: values.copy ? CloneMode.FULL : CloneMode.AUTO },
        options,
      ),
    );
    const entries = entriesOf({
      ...optionsOf(values),
      ...(inherited && cloudInitOf(values, inherited.get("ipconfig0"))),
    });
    steps.push(
      entries.length > 0 && {
        failure: "it still has the template's settings, and was not started",
        run: () => client(GuestService).setConfig({ vmid, entries }),
      },
    );
  } else {
    const entries = entriesOf(vmConfig(values, formatOn(values.storage)));
    await runTask(`Create ${label}`, (options) => client(GuestService, node).create({ vmid, pool, entries }, options));
    steps.push(
      source === "cloud" && {
        failure: "its disk still has the size of the image, and it was not started",
        run: () => grow(vmid, diskOf(values), Number(values.size)),
      },
    );
  }
  return complete(vmid, label, [...steps, launch(values, "vm", vmid)]);
}

/** Creates a container and returns its VMID. */
export async function createContainer(values: typeof CONTAINER): Promise<number> {
  const vmid = Number(values.vmid) || (await nextVmid());
  const request = {
    vmid,
    type: GuestType.CONTAINER,
    pool: values.pool,
    template: values.image,
    entries: entriesOf(containerConfig(values)),
    credentials: { password: values.password, sshPublicKeys: values.keys.trim() },
  };
  await runTask(`Create container ${vmid}`, (options) => client(GuestService, values.node).create(request, options));
  return complete(vmid, `Container ${vmid}`, [launch(values, "ct", vmid)]);
}
