// Recovering the guest of a node that is powered off.
import { useEffect } from "preact/hooks";

import { GuestService } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { guestClient } from "../../api/client.js";
import { sentence } from "../../api/errors.js";
import { useJobs } from "../../replication/api.js";
import { onlineNodes } from "../../state/resources.js";
import { CheckField, FormDialog, Notice, SelectField, toast, useForm } from "../../ui/index.js";
import type { GuestDialogProps } from "./menu.js";
import { idOf, titleOf } from "./rules.js";

/** A start may wait for HA, and for a large VM's memory. */
const TIMEOUT_MS = 600_000;

/** Starts a guest on another node, once the user has confirmed that its own is off. */
export function RecoverDialog({ guest, close }: GuestDialogProps) {
  const jobs = useJobs(guest).data ?? [];
  const hasReplica = (node: string) => jobs.some(({ target }) => target === node);
  const targets = onlineNodes.value.filter((node) => node !== guest.node);
  const best =
    targets.find((node) => jobs.some(({ target, recoverable }) => target === node && recoverable)) ??
    targets.find(hasReplica);
  const form = useForm({
    initial: { target: targets[0] ?? "", isOff: false },
    errors: { GUEST_ELSEWHERE: "The guest is on an online node again, and needs no recovery." },
    submit: async ({ target }) => {
      const request = { ...idOf(guest), nodeIsOff: guest.node };
      const { warnings } = await guestClient(GuestService, guest, target).start(request, { timeoutMs: TIMEOUT_MS });
      toast(`Recovered ${titleOf(guest)}.`);
      for (const warning of warnings) toast(sentence(warning), "warn");
    },
  });
  useEffect(() => void (best && form.set("target", best)), [best]);
  return (
    <FormDialog
      title={`Recover ${titleOf(guest)}`}
      form={form}
      close={close}
      action="Recover and start"
      disabled={!form.values.isOff}
      danger
    >
      <p>
        The guest moves to another node and starts there. Its disks must be shared, or have a replica there. Local ISO
        images are ejected.
      </p>
      <Notice tone="warn">
        A node that is only unreachable still runs the guest, and a second instance would destroy its disks.
      </Notice>
      <SelectField
        form={form}
        name="target"
        label="Target node"
        options={targets.map((value) => ({ value, label: hasReplica(value) ? `${value} (has a replica)` : value }))}
        required
      />
      <CheckField form={form} name="isOff" label={`I have checked that ${guest.node} is powered off`} />
    </FormDialog>
  );
}
