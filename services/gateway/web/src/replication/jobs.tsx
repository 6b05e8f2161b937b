// The replication jobs of the cluster.
import { type ReplicationJob, ReplicationState as State } from "../../gen/quorate/guest/v1/replication_pb.js";
import { canGuest, canSomewhere } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { findGuest } from "../state/resources.js";
import { startTask } from "../tasks/start.js";
import {
  Button,
  Card,
  type Column,
  confirm,
  Empty,
  GuestLink,
  Loaded,
  type MenuItem,
  millis,
  openDialog,
  Table,
  toast,
  useQuery,
  when,
} from "../ui/index.js";
import { changeJob, jobsApi, REFRESH, settingsOf } from "./api.js";
import { JobDialog, LogDialog, RemoveDialog } from "./dialogs.js";
import { isSync, JobState } from "./state.js";

const COLUMNS: Column<ReplicationJob>[] = [
  {
    title: "Job",
    sort: ({ id }) => id,
    cell: (job) => (
      <>
        {job.id}
        <div class="muted">{settingsOf(job).comment}</div>
      </>
    ),
  },
  { title: "Guest", sort: ({ vmid }) => vmid, cell: ({ vmid }) => vmid > 0 && <GuestLink vmid={vmid} /> },
  { title: "Nodes", optional: true, cell: ({ source, target }) => `${source || "?"} → ${target || "?"}` },
  {
    title: "Mode",
    optional: true,
    cell: (job) => (
      <>
        {isSync(job) ? "Synchronous" : `Schedule: ${settingsOf(job).schedule ?? "*/15"}`}
        {job.nextSync && !isSync(job) && <div class="muted">Next: {when(millis(job.nextSync))}</div>}
      </>
    ),
  },
  { title: "State", sort: ({ recoverable }) => Number(recoverable), cell: (job) => <JobState job={job} /> },
];

function menu(job: ReplicationJob, saved: () => Promise<void>): MenuItem[] {
  const { id, vmid, number, enabled, problem } = job;
  const log: MenuItem = {
    label: "Log",
    icon: "file",
    disabled: problem !== "" && "The job cannot run.",
    run: () => openDialog((close) => <LogDialog job={job} close={close} />),
  };
  if (!canGuest(job, "VM.Replicate")) return [log];
  const isRemoving = job.state === State.REMOVING;
  const frozen = readOnly.value || (vmid === 0 && "Its ID is invalid. Correct replication.cfg.");
  const unchangeable = frozen || (isRemoving && "The job is being removed.");
  const disable = () => {
    const guest = findGuest(vmid);
    confirm({
      title: `Disable replication job ${id}?`,
      body: `The replica on ${job.target} gets no more writes, so it does not protect the guest's current data.`,
      action: "Disable",
      danger: true,
      run: () => changeJob(job, { disable: "1" }, guest).then(saved),
    });
  };
  const idle = unchangeable || log.disabled || (!enabled && "The job is disabled.");
  return [
    {
      label: "Run now",
      icon: "play",
      disabled: idle || (isSync(job) && job.state === State.CURRENT && "The replica is current."),
      run: async () => {
        await jobsApi().runReplicationJob({ vmid, number });
        toast(`Replication job ${id} is queued.`);
        await saved();
      },
    },
    {
      label: "Verify",
      icon: "check",
      disabled: idle || (job.state !== State.CURRENT && "The replica is not current."),
      run: () => startTask(`Verify replica ${id}`, (options) => jobsApi().verifyReplica({ vmid, number }, options)),
    },
    log,
    {
      label: "Edit",
      icon: "edit",
      disabled: unchangeable,
      run: () => openDialog((close) => <JobDialog job={job} saved={saved} close={close} />),
    },
    {
      label: enabled ? "Disable" : "Enable",
      icon: enabled ? "pause" : "play",
      disabled: unchangeable,
      run: () => (enabled ? disable() : changeJob(job, { disable: "" }).then(saved)),
    },
    "-",
    {
      label: isRemoving ? "Remove at once" : "Remove",
      icon: "trash",
      danger: true,
      disabled: frozen,
      run: () => openDialog((close) => <RemoveDialog job={job} force={isRemoving} saved={saved} close={close} />),
    },
  ];
}

/** Lists the jobs of the guests that the user may see. */
export function ReplicationJobs() {
  const query = useQuery((signal) => jobsApi().listReplicationJobs({}, { signal }), [], { every: REFRESH });
  const create = () => openDialog((close) => <JobDialog saved={query.reload} close={close} />);
  const actions = canSomewhere("/", "VM.Replicate") && (
    <Button kind="primary" icon="plus" disabled={readOnly.value} onClick={create}>
      Create job
    </Button>
  );
  const empty = (
    <Empty title="No replication jobs" icon="copy">
      A job keeps a copy of a guest's local disks on another node, so that HA can restart the guest there.
    </Empty>
  );
  return (
    <Loaded query={query}>
      {({ jobs }) => (
        <Card title="Replication jobs" flush actions={actions}>
          <Table
            label="Replication jobs"
            rows={jobs}
            rowKey={({ id }) => id}
            columns={COLUMNS}
            empty={empty}
            menu={(job) => menu(job, query.reload)}
            wrap
          />
        </Card>
      )}
    </Loaded>
  );
}
