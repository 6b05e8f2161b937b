// The countdown of a trial and its confirmation. Both continue while the node is unreachable.
import { useEffect, useState } from "preact/hooks";

import { NetworkService } from "../../gen/quorate/cluster/v1/network_pb.js";
import { client } from "../api/client.js";
import { isSilent, reasonOf } from "../api/errors.js";
import { now, silentSince } from "../state/connection.js";
import { can } from "../state/permissions.js";
import { Button, Notice, span, useQuery } from "../ui/index.js";
import { PATIENCE } from "./procedure.js";

/** Whether a call failed because it did not reach the node. */
export const isUnreachable = (error: unknown): boolean =>
  error !== undefined && (isSilent(error) || reasonOf(error) === "NODE_UNREACHABLE");

/** A node's configuration. `deadline` is the end of its trial by the browser's clock, which may differ from the node's. */
export function useNetwork(node: string) {
  const [every, setEvery] = useState(1000);
  const load = async (signal: AbortSignal) => {
    const asked = Date.now();
    const network = await client(NetworkService, node).getHostNetwork({}, { signal, timeoutMs: PATIENCE });
    return { ...network, deadline: asked + span(network.trial?.remaining) };
  };
  const query = useQuery(load, [node], { every, enabled: Boolean(node) });
  useEffect(() => setEvery(query.data?.trial ? 1000 : 5000), [query.data]);
  return query;
}

/** Sends the confirmation until it arrives or the trial is over. */
async function keep(node: string, procedureId: string, deadline: number): Promise<unknown> {
  for (let isRepeated = false; ; isRepeated = true) {
    try {
      return await client(NetworkService, node).confirmNetwork({ procedureId }, { timeoutMs: PATIENCE });
    } catch (error) {
      // An earlier attempt may have arrived. The procedure's outcome tells.
      if (isRepeated && reasonOf(error) === "NETWORK_TRIAL_UNKNOWN") return;
      if (!isUnreachable(error) || Date.now() > deadline) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, 500));
  }
}

/** The running trial of a node, if it has one. */
export function Trial({ query }: { query: ReturnType<typeof useNetwork> }) {
  if (!query.data?.trial) return null;
  const { deadline, trial } = query.data;
  const { node, procedureId, awaitsConfirmation } = trial;
  const seconds = Math.floor((deadline - Math.max(now.value, Date.now())) / 1000);
  const state = awaitsConfirmation ? "has passed its own checks" : "is trying the new configuration";
  // Polling pauses once the connection is silent, so the query may never fail.
  const isCutOff = isUnreachable(query.error) || Boolean(silentSince.value);
  const confirm = awaitsConfirmation && seconds > 0 && can(`/nodes/${node}`, "Sys.Modify") && (
    <Button
      key={procedureId}
      kind="primary"
      icon="check"
      onClick={() => keep(node, procedureId, deadline).then(query.reload)}
    >
      Keep changes on {node}
    </Button>
  );
  return (
    <Notice tone="warn" actions={confirm}>
      <strong role="status">
        {node} {isCutOff ? "does not respond" : state}.
      </strong>{" "}
      <span role="timer">
        {seconds > 0
          ? `It returns to the previous configuration in ${seconds} s, unless ${awaitsConfirmation ? "you keep the changes" : "the trial succeeds"}.`
          : "The trial's time is up. The outcome appears here when the node reports it."}
      </span>
    </Notice>
  );
}
