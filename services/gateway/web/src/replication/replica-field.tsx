// The switch for the replica of a VM under HA, and the check of a new job.
import { GuestService } from "../../gen/quorate/guest/v1/guest_pb.js";
import type { GuestResource } from "../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../api/client.js";
import { errorText, sentence } from "../api/errors.js";
import { canGuest } from "../state/permissions.js";
import { isContainer } from "../state/resources.js";
import { CheckField, type FormState, Notice, useQuery } from "../ui/index.js";
import { checkJob, type Settings } from "./api.js";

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

/** Whether the user may have HA replicate a guest's local disks. */
export const mayReplicate = (guest: GuestResource) => !isContainer(guest) && canGuest(guest, "VM.Replicate");

/** Shown only for a VM with local disks. HA chooses the replica's node. */
export function ReplicaField<V extends { replicate: boolean }>(props: { form: FormState<V>; guest: GuestResource }) {
  const { form, guest } = props;
  const { vmid, node } = guest;
  const { data } = useQuery((signal) => client(GuestService).getMobility({ vmid }, { signal }), [vmid, node], {
    enabled: mayReplicate(guest) && canGuest(guest, "VM.Migrate"),
  });
  const target = data?.targets[0]?.node;
  if (!target || data.localVolumes.every(({ cdrom }) => cdrom)) return null;
  return (
    <>
      <CheckField
        form={form}
        name="replicate"
        label="Replicate its local disks"
        hint="Every write also goes to another node, so HA can restart the VM there without losing one."
      />
      {form.values.replicate && <JobCheck vmid={vmid} settings={{ target, mode: "sync" }} />}
    </>
  );
}
