// Cloning a guest or a template.
import { BackupService, CloneMode } from "../../../gen/quorate/guest/v1/backup_pb.js";
import { ContainerService } from "../../../gen/quorate/guest/v1/container_pb.js";
import { GuestService } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { client, guestClient } from "../../api/client.js";
import { isContainer, onlineNodes } from "../../state/resources.js";
import { startTask } from "../../tasks/start.js";
import { FieldRow, FormDialog, SelectField, TextField, useForm, useQuery } from "../../ui/index.js";
import {
  defaultPool,
  nameProblem,
  poolOptions,
  storageOption,
  useNextVmid,
  vmidProblem,
  writableStorages,
} from "./choices.js";
import type { GuestDialogProps } from "./menu.js";
import { GUEST_ERRORS, idOf, titleOf } from "./rules.js";

const MODES = [
  { value: "auto", label: "Linked clone, if the storage allows it" },
  { value: "full", label: "Full clone" },
];
/** Form fields by the request field that an error names. */
const FIELDS: Record<string, string> = {
  name: "name",
  hostname: "name",
  target: "target",
  storage: "storage",
  mode: "mode",
};

/** Asks for the clone's identity and location. */
export function CloneDialog({ guest, close }: GuestDialogProps) {
  const pools = poolOptions();
  const snapshots =
    useQuery((signal) => client(GuestService).listSnapshots(idOf(guest), { signal }), [guest.vmid]).data?.snapshots ??
    [];
  const form = useForm({
    initial: {
      vmid: "",
      name: "",
      mode: guest.template ? "auto" : "full",
      target: guest.node,
      storage: "",
      snapshot: "",
      pool: defaultPool(guest.pool),
    },
    validate: ({ vmid, name }) => ({ vmid: vmidProblem(vmid), name: nameProblem(name) }),
    errors: GUEST_ERRORS,
    fields: ({ reason, metadata }) =>
      reason === "GUEST_EXISTS" ? "vmid" : FIELDS[metadata.field ?? metadata.key ?? ""],
    submit: async ({ vmid, name, mode, target, storage, snapshot, pool }) => {
      const copy = mode === "full" ? { mode: CloneMode.FULL, storage, snapshot } : { mode: CloneMode.AUTO };
      const request = {
        ...copy,
        vmid: guest.vmid,
        newVmid: Number(vmid),
        pool,
        target: target === guest.node ? "" : target,
      };
      await startTask(
        `Clone ${titleOf(guest)} to ${vmid}`,
        (options) =>
          isContainer(guest)
            ? guestClient(ContainerService, guest).cloneContainer({ ...request, hostname: name }, options)
            : guestClient(BackupService, guest).cloneGuest({ ...request, name }, options),
        { errors: GUEST_ERRORS },
      );
    },
  });
  useNextVmid((vmid) => form.set("vmid", vmid));
  const isFull = form.values.mode === "full";
  const storages = writableStorages(guest.node, isContainer(guest) ? "rootdir" : "images").map(storageOption);
  return (
    <FormDialog title={`Clone ${titleOf(guest)}`} form={form} close={close} action="Clone">
      <FieldRow>
        <TextField
          form={form}
          name="name"
          label={isContainer(guest) ? "Host name" : "Name"}
          placeholder={isContainer(guest) ? guest.name : `Copy-of-${guest.name}`}
          autoFocus
        />
        <TextField form={form} name="vmid" label="VMID" required />
      </FieldRow>
      {guest.template && (
        <SelectField
          form={form}
          name="mode"
          label="Mode"
          options={MODES}
          hint={isFull ? "An independent copy of all disks." : "Stores only its changes, and needs the template."}
        />
      )}
      <FieldRow>
        <SelectField
          form={form}
          name="target"
          label="Node"
          options={onlineNodes.value}
          hint={form.values.target === guest.node ? undefined : "All disks must be on shared storage."}
        />
        {isFull && (
          <SelectField
            form={form}
            name="storage"
            label="Storage"
            options={[{ value: "", label: "Same as the source" }, ...storages]}
          />
        )}
      </FieldRow>
      {isFull && snapshots.length > 0 && (
        <SelectField
          form={form}
          name="snapshot"
          label="Copy from"
          options={[{ value: "", label: "Current state" }, ...snapshots.map(({ name }) => name)]}
        />
      )}
      {pools.length > 1 && <SelectField form={form} name="pool" label="Pool" options={pools} />}
    </FormDialog>
  );
}
