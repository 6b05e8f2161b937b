// Deleting a guest.
import { GuestService } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { BackupJobService } from "../../../gen/quorate/guest/v1/job_pb.js";
import { client, guestClient } from "../../api/client.js";
import { can } from "../../state/permissions.js";
import { isRunning } from "../../state/resources.js";
import { href, navigate, route } from "../../state/router.js";
import { startTask } from "../../tasks/start.js";
import { CheckField, FormDialog, list, Notice, TextField, useForm, useQuery } from "../../ui/index.js";
import type { GuestDialogProps } from "./menu.js";
import { GUEST_ERRORS, idOf, titleOf } from "./rules.js";

/** Deletes a guest and its disks once its VMID is typed. */
export function DestroyDialog({ guest, close }: GuestDialogProps) {
  const title = `Delete ${titleOf(guest)}`;
  const form = useForm({
    initial: { typed: "", purge: true, unreferencedDisks: false },
    validate: ({ typed }) => ({
      typed: typed.trim() !== String(guest.vmid) && `Type ${guest.vmid} to delete this guest.`,
    }),
    errors: GUEST_ERRORS,
    submit: async ({ purge, unreferencedDisks }) => {
      // A guest that was started after this dialog opened is not stopped: the user was not warned of that.
      const request = { ...idOf(guest), purge, unreferencedDisks, force: isRunning(guest) };
      await startTask(title, (options) => guestClient(GuestService, guest).destroy(request, options), {
        errors: GUEST_ERRORS,
      });
      if (route.value.kind === "guest" && route.value.ids[0] === String(guest.vmid)) navigate(href.cluster("guests"));
    },
  });
  const jobs = useQuery((signal) => client(BackupJobService).listBackupJobs({}, { signal }), [], {
    enabled: can("/", "Sys.Audit"),
  });
  const emptied = [...(jobs.data?.jobs ?? []), ...(jobs.data?.snapshotJobs ?? [])].filter(({ entries }) =>
    entries.some(({ key, value }) => key === "vmid" && value.trim() === String(guest.vmid)),
  );
  return (
    <FormDialog title={`${title}?`} form={form} close={close} action="Delete" danger>
      <p>The guest, its disks, snapshots and firewall rules are deleted permanently. Its backups stay.</p>
      {isRunning(guest) && <Notice tone="warn">The guest is running, and will be powered off.</Notice>}
      <TextField form={form} name="typed" label={`Type ${guest.vmid} to confirm`} autoComplete="off" autoFocus />
      <CheckField form={form} name="purge" label="Remove it from HA and backup jobs" disabled={guest.haState !== ""} />
      {form.values.purge && emptied.length > 0 && (
        <Notice tone="warn">
          These jobs have no other guest, and will be deleted: {list(emptied.map(({ id }) => id))}.
        </Notice>
      )}
      <CheckField
        form={form}
        name="unreferencedDisks"
        label="Also delete disks with this VMID that its configuration does not list"
      />
    </FormDialog>
  );
}
