// Removing a node that is off for good: the cluster's plan, a typed confirmation, and what remains to be done.
import "./nodes.css";

import { useState } from "preact/hooks";

import { ClusterService } from "../../gen/quorate/gateway/v1/gateway_pb.js";
import { client } from "../api/client.js";
import { errorText } from "../api/errors.js";
import { now } from "../state/connection.js";
import { votes } from "../state/quorum.js";
import { href, navigate } from "../state/router.js";
import {
  Button,
  Dialog,
  duration,
  FormDialog,
  Loading,
  list,
  millis,
  Notice,
  TextField,
  useForm,
  useQuery,
} from "../ui/index.js";

/** A node that was lost more recently than this, in milliseconds, may only be rebooting. */
const RECENT = 15 * 60_000;
const ERRORS = { NODE_ONLINE: "The node is online. Power it off permanently first." };

function Steps({ steps }: { steps: string[] }) {
  return (
    <ul class="node-steps">
      {steps.map((step) => (
        <li key={step}>{step}</li>
      ))}
    </ul>
  );
}

/** The dialog. */
export function RemoveDialog({ node, close }: { node: string; close: () => void }) {
  const [hints, setHints] = useState<string[]>();
  const plan = useQuery(
    (signal) => client(ClusterService).removeNode({ node, validateOnly: true }, { signal, timeoutMs: 30_000 }),
    [node],
    { enabled: !hints },
  );
  const form = useForm({
    initial: { name: "" },
    validate: ({ name }) => ({ name: name !== node && `Type ${node} to confirm.` }),
    errors: ERRORS,
    async submit() {
      setHints((await client(ClusterService).removeNode({ node }, { timeoutMs: 120_000 })).hints);
      navigate(href.cluster("nodes"));
      return false;
    },
  });
  if (hints) {
    return (
      <Dialog
        title={`${node} was removed`}
        close={close}
        footer={
          <Button kind="primary" onClick={close}>
            Done
          </Button>
        }
      >
        <p>{hints.length ? "What remains to be done:" : "Nothing remains to be done."}</p>
        <Steps steps={hints} />
      </Dialog>
    );
  }
  const since = millis(votes.value?.nodes.find(({ name }) => name === node)?.since);
  return (
    <FormDialog
      title={`Remove ${node} from the cluster?`}
      form={form}
      close={close}
      action="Remove node"
      danger
      disabled={!plan.data}
    >
      <p>Remove only a node that is permanently powered off. If it starts again, the other nodes ignore it.</p>
      {now.value - since < RECENT && (
        <Notice tone="warn">{`${node} has been offline for only ${duration(now.value - since)}. If it is rebooting, it rejoins by itself.`}</Notice>
      )}
      {plan.error ? (
        <Notice tone="bad">{errorText(plan.error, ERRORS)}</Notice>
      ) : plan.data ? (
        <Steps steps={plan.data.steps} />
      ) : (
        <Loading />
      )}
      {plan.data && plan.data.guests.length > 0 && (
        <Notice tone="warn" title="Its guests disappear from the cluster.">
          The configurations of {list(plan.data.guests)} are archived with the node.
        </Notice>
      )}
      <TextField form={form} name="name" label={`Type ${node} to confirm`} autoComplete="off" autoFocus />
    </FormDialog>
  );
}
