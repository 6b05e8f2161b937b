// Adding one disk of a backup to its VM.
import { ArchiveService } from "../../../gen/quorate/guest/v1/archive_pb.js";
import { BackupService } from "../../../gen/quorate/guest/v1/backup_pb.js";
import { client, guestClient } from "../../api/client.js";
import type { GuestProps } from "../../state/resources.js";
import { startTask } from "../../tasks/start.js";
import { FieldRow, FormDialog, Loaded, SelectField, TextField, useForm, useQuery } from "../../ui/index.js";
import { storageOption, writableStorages } from "../actions/choices.js";
import { GUEST_ERRORS, titleOf } from "../actions/rules.js";

/** The keys of the disks that the configuration in a backup maps to its data. */
const disksOf = (config: string) => [...config.matchAll(/^#qmdump#map:(\w+):/gm)].map(([, key = ""]) => key);

/** Restores a disk of `archive`, which the guest's node can read. */
export function RestoreDiskDialog({ guest, archive, close }: GuestProps & { archive: string; close: () => void }) {
  const config = useQuery(
    (signal) => client(ArchiveService, guest.node).getArchiveConfig({ archive }, { signal }),
    [archive],
  );
  const storages = writableStorages(guest.node, "images");
  const form = useForm({
    initial: { disk: "", storage: storages[0]?.name ?? "", targetDisk: "" },
    validate: ({ disk }) => ({ disk: !disk && "Select a disk." }),
    errors: GUEST_ERRORS,
    fields: ({ reason, message }) =>
      reason === "STORAGE_FULL" ? "storage" : message.startsWith("target_disk") ? "targetDisk" : undefined,
    submit: async ({ disk, storage, targetDisk }) => {
      const request = {
        vmid: guest.vmid,
        archive,
        disk,
        storage,
        targetDisk: targetDisk.trim(),
      };
      await startTask(
        `Restore ${disk} into VM ${guest.vmid}`,
        (options) => guestClient(BackupService, guest, guest.node).restoreDisk(request, options),
        { errors: GUEST_ERRORS },
      );
    },
  });
  return (
    <FormDialog title="Add a disk from a backup" form={form} close={close} action="Add disk">
      <p class="mono muted">{archive}</p>
      <p>The disk becomes a new volume of {titleOf(guest)}. Its present disks stay as they are.</p>
      <Loaded query={config}>
        {({ text }) => <SelectField form={form} name="disk" label="Disk in the backup" options={disksOf(text)} />}
      </Loaded>
      <FieldRow>
        <SelectField form={form} name="storage" label="Storage" options={storages.map(storageOption)} required />
        <TextField
          form={form}
          name="targetDisk"
          label="Attach as"
          placeholder="Unused disk"
          hint="A free key, such as scsi1"
        />
      </FieldRow>
    </FormDialog>
  );
}
