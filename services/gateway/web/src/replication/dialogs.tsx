// Creating, editing and removing a job, and its log.
import type { ReplicationJob } from "../../gen/quorate/guest/v1/replication_pb.js";
import type { GuestResource } from "../../gen/quorate/usage/v1/usage_pb.js";
import { canGuest } from "../state/permissions.js";
import { guestLabel, guests, nodes } from "../state/resources.js";
import { useSeenGuest } from "../state/seen-guest.js";
import {
  CheckField,
  Dialog,
  FieldRow,
  FormDialog,
  Loaded,
  SelectField,
  TextField,
  useForm,
  useQuery,
} from "../ui/index.js";
import { addJob, changeJob, jobsApi, REFRESH, settingsOf } from "./api.js";
import { JobCheck } from "./replica-field.js";
import { isSync } from "./state.js";

interface Props {
  job: ReplicationJob;
  saved: () => unknown;
  close: () => void;
}

const MODES = [
  { value: "sync", label: "Synchronous: every write of a VM" },
  { value: "scheduled", label: "Scheduled: ZFS snapshots" },
];
const SCHEDULES = ["*/1", "*/5", "*/15", "*/30", "hourly", "daily"];

/** Creates a job, or edits `job`. */
export function JobDialog({ job, saved, close }: Omit<Props, "job"> & { job?: ReplicationJob }) {
  const present = job ? settingsOf(job) : {};
  const { mode: storedMode = "scheduled", schedule = "", rate = "", comment = "" } = present;
  const stored = { mode: storedMode, schedule, rate, comment };
  const form = useForm({
    initial: {
      ...stored,
      mode: job ? storedMode : "sync",
      vmid: job ? String(job.vmid) : "",
      target: job?.target ?? "",
    },
    submit: async ({ vmid, target, ...values }) => {
      if (values.mode === "sync") values.schedule = "";
      const changed = Object.entries(values).filter(([key, value]) => value !== stored[key as keyof typeof stored]);
      const settings = Object.fromEntries(changed);
      await (job ? changeJob(job, settings, guest) : addJob(guest ?? { vmid: Number(vmid) }, { target, ...settings }));
      await saved();
    },
  });
  const { vmid, target, mode } = form.values;
  const guest: GuestResource | undefined = useSeenGuest(Number(vmid));
  const candidates = guests.value.filter((guest) => canGuest(guest, "VM.Replicate"));
  const title = job ? `Edit replication job ${job.id}` : "Create a replication job";
  return (
    <FormDialog title={title} form={form} close={close} action={job ? "Save" : "Create"}>
      <FieldRow>
        <SelectField
          form={form}
          name="vmid"
          label="Guest"
          required
          disabled={job !== undefined}
          options={candidates.map((guest) => ({ value: String(guest.vmid), label: guestLabel(guest) }))}
        />
        <SelectField
          form={form}
          name="target"
          label="Target node"
          required
          disabled={job !== undefined}
          options={nodes.value.map(({ name }) => name).filter((name) => name !== guest?.node)}
        />
      </FieldRow>
      <SelectField
        form={form}
        name="mode"
        label="Mode"
        options={MODES}
        disabled={job !== undefined && isSync(job)}
        hint={mode === "sync" ? "A failover loses no write." : "A failover loses the writes since the last run."}
      />
      {!job && guest && target && <JobCheck vmid={guest.vmid} settings={{ target, mode }} />}
      <FieldRow>
        {mode !== "sync" && (
          <TextField form={form} name="schedule" label="Schedule" placeholder="*/15" suggestions={SCHEDULES} mono />
        )}
        <TextField
          form={form}
          name="rate"
          label="Rate limit"
          type="number"
          unit="MB/s"
          min={0.001}
          step="any"
          placeholder="Unlimited"
          hint={mode === "sync" && "For copies, not for the VM's writes"}
        />
      </FieldRow>
      <TextField form={form} name="comment" label="Comment" />
    </FormDialog>
  );
}

/** Confirms the removal of a job. One that is already being removed is ended without its cleanup. */
export function RemoveDialog({ job, force, saved, close }: Props & { force: boolean }) {
  const { id, vmid, number, target } = job;
  const guest = useSeenGuest(vmid);
  const form = useForm({
    initial: { keep: false },
    submit: async ({ keep }) => {
      await jobsApi(guest).deleteReplicationJob({ vmid, number, keep, force });
      await saved();
    },
  });
  return (
    <FormDialog title={`Remove replication job ${id}?`} form={form} close={close} action="Remove" danger>
      <p>HA can then no longer restart the guest on {target}. The guest's own disks stay.</p>
      {force ? (
        <p>The job is removed at once, and its volumes on {target} stay.</p>
      ) : (
        <CheckField form={form} name="keep" label={`Keep the replica on ${target}`} />
      )}
    </FormDialog>
  );
}

/** The log of a job. */
export function LogDialog({ job: { id, vmid, number }, close }: Omit<Props, "saved">) {
  const query = useQuery((signal) => jobsApi().getReplicationLog({ vmid, number }, { signal }), [id], {
    every: REFRESH,
  });
  return (
    <Dialog title={`Log of replication job ${id}`} close={close} wide>
      <Loaded query={query}>
        {({ lines }) =>
          lines.length ? <pre class="mono replication-log">{lines.join("\n")}</pre> : <p class="muted">It is empty.</p>
        }
      </Loaded>
    </Dialog>
  );
}
