// The replicas of a guest, on its summary.
import { canGuest } from "../state/permissions.js";
import { type GuestProps, isManaged } from "../state/resources.js";
import { href } from "../state/router.js";
import { Button, Card, KeyValues } from "../ui/index.js";
import { useJobs } from "./api.js";
import { isSync, JobState } from "./state.js";

/** Nothing for a guest without a job. */
export function ReplicationCard({ guest }: GuestProps) {
  const { data: jobs } = useJobs(guest);
  if (!jobs?.length) return null;
  const actions = canGuest(guest, "VM.Replicate") && (
    <Button small kind="ghost" href={href.cluster("replication")}>
      Jobs
    </Button>
  );
  return (
    <Card title="Replication" actions={actions}>
      <KeyValues
        items={[
          ...jobs.map((job) => [`To ${job.target}`, <JobState key={job.id} job={job} />] as const),
          ["Mode", jobs.some(isSync) ? "Synchronous" : "Scheduled"],
          !isManaged(guest) && !guest.template && ["Failover", "By hand, as HA does not manage the guest"],
        ]}
      />
    </Card>
  );
}
