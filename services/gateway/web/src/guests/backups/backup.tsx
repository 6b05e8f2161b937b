// Backing up one guest.
import { BackupService } from "../../../gen/quorate/guest/v1/backup_pb.js";
import { guestClient } from "../../api/client.js";
import { startTask } from "../../tasks/start.js";
import { FormDialog, useForm } from "../../ui/index.js";
import type { GuestDialogProps } from "../actions/menu.js";
import { GUEST_ERRORS, titleOf } from "../actions/rules.js";
import { BackupFields, backupDefaults, backupRequest, backupStorages } from "./options.js";

/** Asks for the options of a backup and starts it. */
export function BackupDialog({ guest, close }: GuestDialogProps) {
  const title = `Back up ${titleOf(guest)}`;
  const storages = backupStorages([guest.node]);
  const form = useForm({
    initial: backupDefaults(storages),
    errors: GUEST_ERRORS,
    fields: { STORAGE_FULL: "storage" },
    submit: async (values) => {
      await startTask(
        title,
        (options) => guestClient(BackupService, guest).backup(backupRequest(guest.vmid, values), options),
        { errors: GUEST_ERRORS },
      );
    },
  });
  return (
    <FormDialog
      title={title}
      form={form}
      close={close}
      action="Back up"
      disabled={!storages.length && "No storage accepts backups."}
    >
      <BackupFields form={form} storages={storages} />
    </FormDialog>
  );
}
