// Reading and changing replication jobs.
import { type ReplicationJob, ReplicationJobService } from "../../gen/quorate/guest/v1/replication_pb.js";
import { guestClient, type SeenGuest } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { type Query, toast, useQuery } from "../ui/index.js";

/** Settings of a job; an empty value removes its key. */
export type Settings = Record<string, string>;

/** Milliseconds between two reads of a status. */
export const REFRESH = 3000;

/** The client of the jobs. */
export const jobsApi = (guest?: SeenGuest) => guestClient(ReplicationJobService, guest);

/** The settings of a job. The first line of a repeated key applies. */
export const settingsOf = ({ entries }: ReplicationJob): Settings =>
  Object.fromEntries([...entries].reverse().map(({ key, value }) => [key, value]));

const entriesOf = (settings: Settings) => Object.entries(settings).map(([key, value]) => ({ key, value }));

function report(vmid: number, { warnings, restartNeeded }: { warnings: string[]; restartNeeded: boolean }): void {
  for (const warning of warnings) toast(sentence(warning), "warn");
  if (restartNeeded) toast(`VM ${vmid} is replicated only from its next start. Reboot it.`, "warn");
}

/** Creates a job with the guest's lowest free number. */
export async function addJob(guest: SeenGuest, settings: Settings): Promise<void> {
  const { vmid } = guest;
  report(vmid, await jobsApi(guest).setReplicationJob({ vmid, add: true, entries: entriesOf(settings) }));
}

/** Changes a job. */
export async function changeJob(
  { vmid, number }: ReplicationJob,
  settings: Settings,
  guest?: SeenGuest,
): Promise<void> {
  report(vmid, await jobsApi(guest).setReplicationJob({ vmid, number, entries: entriesOf(settings) }));
}

/** Checks whether a new job could work, and changes nothing. */
export const checkJob = (vmid: number, settings: Settings, signal: AbortSignal) =>
  jobsApi().setReplicationJob({ vmid, add: true, checkOnly: true, entries: entriesOf(settings) }, { signal });

/** The jobs of one guest, kept current. */
export function useJobs(guest: { vmid: number } | undefined): Query<ReplicationJob[]> {
  const vmid = guest?.vmid ?? 0;
  const load = async (signal: AbortSignal) => (await jobsApi().listReplicationJobs({ vmid }, { signal })).jobs;
  return useQuery(load, [vmid], { enabled: vmid > 0, every: REFRESH });
}
