// Taking a node that is off for good out of the cluster: what would be done, then doing it.
import { useEffect, useState } from "preact/hooks";

import type { RemoveNodeResponse } from "../gen/quorate/gateway/v1/gateway_pb.js";
import { cluster, said } from "./api.js";
import { list } from "./format.js";
import { Act, Dialog, Empty, State, tell } from "./parts.js";

/** Asks the cluster what the removal would do, and shows it before it is done. */
export function Remove({ node, close }: { node: string; close: () => void }) {
  const [plan, setPlan] = useState<RemoveNodeResponse | string>();
  useEffect(() => {
    const asked = cluster.removeNode({ node, validateOnly: true }, { timeoutMs: 30_000 });
    void asked.then(setPlan, (error: unknown) => setPlan(said(error)));
  }, [node]);
  const remove = async () => {
    const { hints } = await cluster.removeNode({ node }, { timeoutMs: 60_000 });
    tell([`${node} was removed.`, ...hints].join(" "));
    close();
  };
  const steps = typeof plan === "object" ? plan : undefined;
  return (
    <Dialog title={`Remove ${node} from the cluster?`} close={close}>
      <p>Remove only a node that is permanently powered off. If it starts again, the other nodes ignore it.</p>
      {!plan && <Empty>Planning the removal …</Empty>}
      {typeof plan === "string" && <State tone="bad">{plan}</State>}
      {steps && (
        <ul class="steps">
          {steps.steps.map((step) => (
            <li key={step}>{step}</li>
          ))}
        </ul>
      )}
      {steps && steps.guests.length > 0 && <State tone="warn">Guests still configured on this node: {list(steps.guests)}</State>}
      <footer>
        <button type="button" class="plain" onClick={close}>
          Cancel
        </button>
        <Act kind="danger" run={remove} off={!steps && "The node cannot be removed now"}>
          Remove {node}
        </Act>
      </footer>
    </Dialog>
  );
}
