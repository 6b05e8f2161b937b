// The backup and snapshot jobs of the cluster.
import {
  type BackupJob,
  type BackupJobGuest,
  BackupJobService,
  BackupRunState as Run,
} from "../../gen/quorate/guest/v1/job_pb.js";
import { client } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { can } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { findGuest } from "../state/resources.js";
import { href, route } from "../state/router.js";
import {
  Button,
  Card,
  type Column,
  Empty,
  GuestLink,
  Loaded,
  type MenuItem,
  NodeLink,
  Notice,
  Status,
  Table,
  Time,
  type Tone,
  confirm,
  count,
  millis,
  openDialog,
  toast,
  useQuery,
  when,
} from "../ui/index.js";
import { JobDialog, setJob, settingsOfJob } from "./job-dialog.js";
import "./jobs.css";
import { runNow } from "./run-now.js";
import { type Kind, policyOf, scopeOf, valuesOf } from "./settings.js";

const RUNS: Record<Run, [Tone, string]> = {
  [Run.UNSPECIFIED]: ["off", "Not run yet"],
  [Run.QUEUED]: ["busy", "Queued"],
  [Run.RUNNING]: ["busy", "Running"],
  [Run.SUCCEEDED]: ["good", "Succeeded"],
  [Run.FAILED]: ["bad", "Failed"],
  [Run.MISSED]: ["warn", "Missed"],
};
const TEXTS = {
  backup: {
    title: "Backup jobs",
    create: "Create job",
    purpose: "A job backs up guests on a schedule, and prunes their old backups.",
  },
  snapshot: {
    title: "Snapshot jobs",
    create: "Create snapshot job",
    purpose: "A job takes snapshots on a schedule, and prunes its old ones. Snapshots replace no backup.",
  },
};
/** Past this many guests, rows are one line high and only the visible ones are rendered. */
const WRAPPED_MAX = 200;

const stateOf = ({ current, last }: BackupJobGuest) => (current ?? last)?.state ?? Run.UNSPECIFIED;

function RunStatus({ state }: { state: Run }) {
  const [tone, text] = RUNS[state] ?? ["off", "Unknown"];
  return <Status tone={tone}>{text}</Status>;
}

function LastRun({ job: { guests } }: { job: BackupJob }) {
  const states = guests.map(stateOf);
  const state =
    [Run.RUNNING, Run.QUEUED, Run.FAILED, Run.MISSED, Run.SUCCEEDED].find((state) => states.includes(state)) ??
    Run.UNSPECIFIED;
  const share = states.filter((other) => other === state).length;
  const time = guests.reduce((time, { last }) => Math.max(time, last?.scheduled ? millis(last.scheduled) : 0), 0);
  return (
    <>
      <Status tone={RUNS[state][0]}>
        {RUNS[state][1]}
        {share < guests.length && ` (${share} of ${guests.length})`}
      </Status>
      {time > 0 && (
        <div class="muted">
          <Time ms={time} />
        </div>
      )}
    </>
  );
}

function scope(job: BackupJob): string {
  return `${scopeOf(valuesOf(settingsOfJob(job)))}: ${count(job.guests.length, "guest")}`;
}

function retention(job: BackupJob, kind: Kind): string {
  const policy = policyOf(valuesOf(settingsOfJob(job), kind));
  return !policy
    ? kind === "backup"
      ? "The storage's retention"
      : "Not set"
    : policy === "keep-all=1"
      ? "Keeps all"
      : `Keeps ${policy.replace(/keep-(\w+)=(\d+)/g, "$2 $1").replaceAll(",", ", ")}`;
}

const columns = (kind: Kind): Column<BackupJob>[] => [
  {
    title: "Job",
    sort: ({ id }) => id,
    cell: (job) => (
      <>
        <a href={href.sub(job.id)}>{job.id}</a>
        <div class="muted">{settingsOfJob(job).comment}</div>
      </>
    ),
  },
  { title: "Guests", cell: scope, optional: true },
  kind === "snapshot"
    ? { title: "Retention", optional: true, cell: (job) => retention(job, kind) }
    : {
        title: "Storage",
        optional: true,
        cell: (job) => (
          <>
            {settingsOfJob(job).dumpdir ?? settingsOfJob(job).storage ?? "local"}
            <div class="muted">{retention(job, kind)}</div>
          </>
        ),
      },
  {
    title: "Next run",
    sort: ({ nextRun }) => (nextRun ? millis(nextRun) : Infinity),
    cell: (job) => (
      <>
        {job.problem ? (
          <Status tone="bad">Invalid</Status>
        ) : !job.enabled ? (
          <Status tone="off">Disabled</Status>
        ) : job.nextRun ? (
          when(millis(job.nextRun))
        ) : (
          "Never"
        )}
        <div class="muted">{job.problem ? sentence(job.problem) : `Schedule: ${settingsOfJob(job).schedule}`}</div>
      </>
    ),
  },
  { title: "Last scheduled run", cell: (job) => <LastRun job={job} /> },
];

const GUEST_COLUMNS: Column<BackupJobGuest>[] = [
  { title: "Guest", cell: ({ vmid }) => <GuestLink vmid={vmid} />, sort: ({ vmid }) => vmid },
  { title: "Node", cell: ({ node }) => <NodeLink name={node} />, width: 100, optional: true },
  {
    title: "Last scheduled run",
    sort: stateOf,
    cell: (guest) => (
      <>
        <RunStatus state={stateOf(guest)} />{" "}
        {guest.last && stateOf(guest) > Run.SUCCEEDED && sentence(guest.last.detail)}
      </>
    ),
  },
  {
    title: "Last success",
    cell: ({ lastSuccess }) => (lastSuccess ? <Time ms={millis(lastSuccess)} /> : "Never"),
    sort: ({ lastSuccess }) => lastSuccess?.seconds ?? 0n,
    optional: true,
  },
];

const UNCOVERED_COLUMNS: Column<number>[] = [
  { title: "Guest", cell: (vmid) => <GuestLink vmid={vmid} /> },
  { title: "Node", cell: (vmid) => findGuest(vmid)?.node },
];

/** Lists the jobs, the guests of the selected one, and the guests without any. */
export function BackupJobs() {
  const api = client(BackupJobService);
  const query = useQuery((signal) => api.listBackupJobs({}, { signal }), [], { watch: "jobs.cfg", every: 5000 });
  const edit = (kind: Kind, job?: BackupJob) =>
    void openDialog((close) => <JobDialog kind={kind} job={job} saved={query.reload} close={close} />);
  const menu = (kind: Kind, job: BackupJob): MenuItem[] => {
    const isBackup = kind === "backup";
    const { id, enabled, problem, guests } = job;
    const { storage = "local", dumpdir, tmpdir, script } = settingsOfJob(job);
    const reserved =
      readOnly.value ||
      ((dumpdir ?? tmpdir ?? script) !== undefined && "The job names a host path, so only root on a node can do this.");
    const entries = [
      { key: "enabled", value: enabled ? "0" : "1" },
      ...(isBackup ? [{ key: "storage", value: storage }] : []),
    ];
    const remove = () =>
      void confirm({
        title: `Delete ${kind} job ${id}?`,
        body: `Its ${kind}s stay.`,
        action: "Delete",
        danger: true,
        run: () => (isBackup ? api.deleteBackupJob({ id }) : api.deleteSnapshotJob({ id })).then(query.reload),
      });
    const queue = () =>
      void confirm({
        title: `Run snapshot job ${id} now?`,
        body: `${count(guests.length, "guest")} will get a snapshot, and the job's retention applies.`,
        action: "Run now",
        run: async () => {
          await api.queueSnapshotJob({ id });
          toast(`Job ${id} is queued, and starts within 30 seconds.`);
          await query.reload();
        },
      });
    return [
      {
        label: "Run now",
        icon: "play",
        disabled:
          reserved ||
          (problem ? "The job is invalid." : !guests.length && "The job selects no guest.") ||
          (!isBackup && !enabled && "The job is disabled."),
        run: () => (isBackup ? runNow(job) : queue()),
      },
      { label: "Edit", icon: "edit", disabled: reserved, run: () => edit(kind, job) },
      {
        label: enabled ? "Disable" : "Enable",
        icon: enabled ? "pause" : "check",
        disabled: reserved,
        run: () => setJob(kind, { id, entries }).then(query.reload),
      },
      "-",
      { label: "Delete", icon: "trash", danger: true, disabled: readOnly.value, run: remove },
    ];
  };
  const card = (kind: Kind, jobs: BackupJob[]) => {
    const { title, create, purpose } = TEXTS[kind];
    const mayEdit = can("/", "Sys.Modify") && (kind === "backup" || can("/", "VM.Snapshot"));
    const button = (
      <Button
        kind={kind === "backup" ? "primary" : undefined}
        icon="plus"
        disabled={readOnly.value}
        onClick={() => edit(kind)}
      >
        {create}
      </Button>
    );
    return (
      <Card title={title} flush actions={mayEdit && button}>
        <Table
          label={title}
          rows={jobs}
          rowKey={({ id }) => id}
          columns={columns(kind)}
          empty={
            <Empty title={`No ${kind} jobs`} icon="backup">
              {purpose}
            </Empty>
          }
          menu={mayEdit ? (job) => menu(kind, job) : undefined}
          wrap
        />
      </Card>
    );
  };
  return (
    <Loaded query={query}>
      {({ jobs, snapshotJobs, notBackedUp }) => {
        const all = [...jobs, ...snapshotJobs];
        const shown = all.find(({ id }) => id === route.value.rest[0]) ?? all[0];
        return (
          <div class="stack">
            {card("backup", jobs)}
            {card("snapshot", snapshotJobs)}
            {shown && shown.unknownVmids.length > 0 && (
              <Notice tone="warn">
                Job {shown.id} lists guests that do not exist: {shown.unknownVmids.join(", ")}.
              </Notice>
            )}
            {shown && (
              <Card title={`Guests of ${shown.id}`} flush>
                <Table
                  label={`Guests of ${shown.id}`}
                  rows={shown.guests}
                  rowKey={({ vmid }) => vmid}
                  columns={GUEST_COLUMNS}
                  empty={<Empty title="The job selects no guest" />}
                  wrap={shown.guests.length <= WRAPPED_MAX}
                />
              </Card>
            )}
            {notBackedUp.length > 0 && (
              <Card title={`Not covered by a backup job: ${count(notBackedUp.length, "guest")}`} flush>
                <Table
                  label="Guests without a backup job"
                  rows={notBackedUp}
                  rowKey={(vmid) => vmid}
                  columns={UNCOVERED_COLUMNS}
                />
              </Card>
            )}
          </div>
        );
      }}
    </Loaded>
  );
}
