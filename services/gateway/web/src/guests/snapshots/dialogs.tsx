// Taking a snapshot, and rolling back to one.
import { GuestService, type Snapshot } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { guestClient } from "../../api/client.js";
import { isContainer, isManaged, isRunning } from "../../state/resources.js";
import { startTask } from "../../tasks/start.js";
import { CheckField, FormDialog, Notice, TextArea, TextField, useForm, when } from "../../ui/index.js";
import type { GuestDialogProps } from "../actions/menu.js";
import { GUEST_ERRORS, idOf, titleOf } from "../actions/rules.js";

function nameProblem(name: string): string | false {
  if (/^(current|pending)$/i.test(name)) return "This name is reserved.";
  return !/^[a-z][\w-]{0,39}$/i.test(name) && "Start with a letter, and use up to 40 letters, digits, '-' and '_'.";
}

/** Asks for the name of a new snapshot. */
export function SnapshotDialog({ guest, close }: GuestDialogProps) {
  const hasMemory = isRunning(guest) && !isContainer(guest);
  const form = useForm({
    initial: { name: "", description: "", withMemory: hasMemory && !isManaged(guest) },
    draft: `snapshot-${guest.vmid}`,
    validate: ({ name }) => ({ name: nameProblem(name) }),
    errors: { ...GUEST_ERRORS, SNAPSHOT_EXISTS: "A snapshot with this name already exists." },
    fields: { SNAPSHOT_EXISTS: "name" },
    submit: async (values) => {
      const request = { ...idOf(guest), ...values, withMemory: hasMemory && values.withMemory };
      await startTask(
        `Take snapshot ${values.name} of ${titleOf(guest)}`,
        (options) => guestClient(GuestService, guest).createSnapshot(request, options),
        { errors: GUEST_ERRORS },
      );
    },
  });
  const hint = isManaged(guest)
    ? "To roll back to such a snapshot, the VM must be removed from HA."
    : "The VM pauses while its memory is saved. A rollback resumes it from that moment.";
  return (
    <FormDialog title={`Take a snapshot of ${titleOf(guest)}`} form={form} close={close} action="Take snapshot">
      <TextField form={form} name="name" label="Name" placeholder="before-upgrade" required autoFocus />
      <TextArea form={form} name="description" label="Description" rows={3} />
      {hasMemory && <CheckField form={form} name="withMemory" label="Include RAM" hint={hint} />}
    </FormDialog>
  );
}

/** Confirms a rollback. */
export function RollbackDialog({ guest, snapshot, close }: GuestDialogProps & { snapshot: Snapshot }) {
  const title = `Roll back ${titleOf(guest)} to ${snapshot.name}`;
  const form = useForm({
    // Only HA may start its guests.
    initial: { start: isRunning(guest) && !isManaged(guest) },
    errors: GUEST_ERRORS,
    submit: async ({ start }) => {
      await startTask(
        title,
        (options) =>
          guestClient(GuestService, guest).rollbackSnapshot({ ...idOf(guest), name: snapshot.name, start }, options),
        { errors: GUEST_ERRORS },
      );
    },
  });
  return (
    <FormDialog title={`${title}?`} form={form} close={close} action="Roll back" danger>
      <p>
        The disks and the configuration return to their state of {when(Number(snapshot.time) * 1000)}. The current state
        is lost unless you take a snapshot first.
      </p>
      {isRunning(guest) && (
        <Notice tone="warn">
          The guest is running, and will be powered off.{isManaged(guest) && " HA then starts it again."}
        </Notice>
      )}
      {snapshot.withMemory ? (
        <p>The snapshot includes RAM, so the VM resumes from that moment.</p>
      ) : (
        !isManaged(guest) && <CheckField form={form} name="start" label="Start the guest afterwards" />
      )}
    </FormDialog>
  );
}
