// The choice of a node for the synchronous replica of an existing VM, and the check of a new job.
import { useEffect } from "preact/hooks";

import { GuestService } from "../../gen/quorate/guest/v1/guest_pb.js";
import type { GuestResource } from "../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../api/client.js";
import { errorText, sentence } from "../api/errors.js";
import { canGuest } from "../state/permissions.js";
import { isContainer } from "../state/resources.js";
import { type FormState, Notice, SelectField, useQuery } from "../ui/index.js";
import { checkJob, type Settings } from "./api.js";
import { AsyncStateField, STATE_DISKS, syncJob } from "./async-state.js";
import { REPLICA_HINT, REPLICA_LABEL, replicaOptions } from "./targets.js";

/** Why a new job would be rejected, and what it would not protect. */
export function JobCheck({ vmid, settings }: { vmid: number; settings: Settings }) {
  const { data, error } = useQuery((signal) => checkJob(vmid, settings, signal), [vmid, JSON.stringify(settings)]);
  if (error !== undefined) {
    return (
      <Notice tone="warn" title="Its disks cannot be replicated.">
        {errorText(error)}
      </Notice>
    );
  }
  return (
    <>
      {data?.warnings.length ? <Notice tone="warn">{data.warnings.map(sentence).join(" ")}</Notice> : null}
      {data?.restartNeeded && (
        <Notice tone="warn" title="It needs a reboot.">
          The first copy begins at the VM's next start.
        </Notice>
      )}
    </>
  );
}

/** Shown only for a VM with local disks. */
export function ReplicaField<V extends { replica: string; asyncState: boolean }>(props: {
  form: FormState<V>;
  guest: GuestResource;
}) {
  const { form, guest } = props;
  const { vmid, node } = guest;
  const { data } = useQuery((signal) => client(GuestService).getMobility({ vmid }, { signal }), [vmid, node], {
    enabled: !isContainer(guest) && canGuest(guest, "VM.Replicate") && canGuest(guest, "VM.Migrate"),
  });
  // The choice must not carry over to another guest.
  useEffect(
    () => () => {
      form.set("replica", "");
      form.set("asyncState", false);
    },
    [vmid],
  );
  if (!data?.targets.length || data.localVolumes.every(({ cdrom }) => cdrom)) return null;
  const options = replicaOptions(data.targets.map((target) => target.node));
  const { replica } = form.values;
  const hasState = data.localVolumes.some(({ key }) => STATE_DISKS.includes(key));
  return (
    <>
      <SelectField form={form} name="replica" label={REPLICA_LABEL} options={options} hint={REPLICA_HINT} />
      {replica && hasState && <AsyncStateField form={form} required />}
      {replica && <JobCheck vmid={vmid} settings={syncJob(replica, hasState)} />}
    </>
  );
}
