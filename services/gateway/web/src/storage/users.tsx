// What depends on a storage that is about to be removed or disabled.
import { BackupJobService } from "../../gen/quorate/guest/v1/job_pb.js";
import { ContentService } from "../../gen/quorate/guest/v1/storage_pb.js";
import { client } from "../api/client.js";
import { can } from "../state/permissions.js";
import { findGuest, guestLabel, onlineNodes, storages } from "../state/resources.js";
import { count, list, Notice, useQuery } from "../ui/index.js";

const NAMED_MAX = 10;

async function owners(storage: string, signal: AbortSignal): Promise<number[]> {
  const all = storages.peek().filter(({ name }) => name === storage);
  const asked = all[0]?.shared ? all.filter(({ node }) => onlineNodes.peek().includes(node)).slice(0, 1) : all;
  const lists = asked.flatMap(({ node, content: types }) =>
    types
      .filter((content) => content === "images" || content === "rootdir")
      .map((content) => client(ContentService, node).listContent({ storage, content }, { signal })),
  );
  const volumes = (await Promise.all(lists)).flatMap(({ contents }) => contents);
  return [...new Set(volumes.map(({ vmid }) => vmid))].sort((a, b) => a - b);
}

async function writers(storage: string, signal: AbortSignal): Promise<string[]> {
  const { jobs } = await client(BackupJobService).listBackupJobs({}, { signal });
  const targetOf = ({ entries }: (typeof jobs)[number]) => entries.find(({ key }) => key === "storage")?.value;
  return jobs.filter((job) => job.enabled && (targetOf(job) ?? "local") === storage).map(({ id }) => id);
}

/** Names the guests that have disks on a storage, and the backup jobs that write to it. */
export function StorageUsers({ name }: { name: string }) {
  const vmids = useQuery((signal) => owners(name, signal), [name]);
  const jobs = useQuery((signal) => writers(name, signal), [name], { enabled: can("/", "Sys.Audit") });
  const guests = vmids.data?.flatMap((vmid) => findGuest(vmid) ?? []) ?? [];
  const more = guests.length > NAMED_MAX ? [`${guests.length - NAMED_MAX} more`] : [];
  const named = list([...guests.slice(0, NAMED_MAX).map(guestLabel), ...more]);
  const remarks = [
    guests.length > 0 && `${count(guests.length, "guest")} with disks on it will be unable to start: ${named}.`,
    jobs.data?.length && `These backup jobs will fail: ${list(jobs.data)}.`,
    (vmids.error ?? jobs.error) !== undefined && "It may be in use: not all nodes could be asked.",
  ].filter(Boolean);
  return remarks.length > 0 ? <Notice tone="warn">{remarks.join(" ")}</Notice> : null;
}
