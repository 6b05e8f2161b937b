// The state of a job in words, with the progress of its copy.
import {
  ReplicationMode as Mode,
  type ReplicationJob,
  ReplicationState as State,
} from "../../gen/quorate/guest/v1/replication_pb.js";
import { sentence } from "../api/errors.js";
import { findGuest, isRunning } from "../state/resources.js";
import { bytes, Meter, millis, Status, type Tone, when } from "../ui/index.js";
import "./replication.css";

/** Whether every write is replicated. */
export const isSync = ({ mode }: ReplicationJob) => mode === Mode.SYNC;

function headline(job: ReplicationJob): [Tone, string] {
  if (job.problem) return ["bad", "Cannot run"];
  if (job.state === State.REMOVING) return ["off", "Being removed"];
  if (job.state === State.DISABLED) return ["off", "Disabled"];
  if (job.state === State.SYNCING) return ["busy", "Copying"];
  if (job.state === State.FAILED) return ["bad", "Failed"];
  if (job.recoverable) return ["good", isSync(job) ? "Current" : "Replicated"];
  if (job.restartNeeded) return ["warn", "Reboot needed"];
  return job.state === State.PENDING ? ["warn", "Not copied yet"] : ["warn", "Unprotected"];
}

function notes(job: ReplicationJob): string[] {
  if (job.problem) return [sentence(job.problem)];
  const guest = findGuest(job.vmid);
  const waitsForStart = isSync(job) && job.enabled && job.unprotectedSince && guest && !isRunning(guest);
  const since = job.unprotectedSince ? ` since ${when(millis(job.unprotectedSince))}` : "";
  return [
    job.lastSync && `The replica has the data of ${when(millis(job.lastSync))}.`,
    !job.recoverable && `No failover${since}: ${job.unprotectedMessage}.`,
    job.restartNeeded && "The copy begins at the VM's next start.",
    waitsForStart && job.state !== State.REMOVING && "The disks are copied only while the VM runs.",
    job.error && sentence(job.error),
    job.diverged && `${job.target} keeps writes that the guest lacks, until root runs pvesr update --discard-replica.`,
    job.missingSnapshots.length > 0 && `The replica lacks the snapshots ${job.missingSnapshots.join(", ")}.`,
    job.sourceUnreachable && `${job.source} does not respond, so this is the recorded state.`,
  ].filter((note) => typeof note === "string" && note !== "") as string[];
}

/** The state, why the guest is not protected, and the progress. */
export function JobState({ job }: { job: ReplicationJob }) {
  const [tone, text] = headline(job);
  const { progress } = job;
  const rate = progress?.bytesPerSecond ? `, ${bytes(progress.bytesPerSecond)}/s` : "";
  return (
    <>
      <Status tone={tone}>{text}</Status>
      {progress && (
        <div class="replication-note">
          <Meter
            progress
            label={sentence(progress.phase).replace(/\.$/, "")}
            value={Number(progress.doneBytes) / Number(progress.totalBytes || 1n)}
            text={`${bytes(progress.doneBytes)}${progress.totalBytes ? ` of ${bytes(progress.totalBytes)}` : ""}${rate}`}
          />
        </div>
      )}
      {notes(job).length > 0 && <div class="muted replication-note">{notes(job).join(" ")}</div>}
    </>
  );
}
