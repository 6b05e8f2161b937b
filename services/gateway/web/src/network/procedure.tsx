// The progress and the outcome of the latest change of a network or a link.
import { signal } from "@preact/signals";
import { useEffect, useState } from "preact/hooks";

import {
  type ProcedureEvent,
  ProcedureService,
  Procedure_State as State,
} from "../../gen/quorate/cluster/v1/procedure_pb.js";
import { client } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { follow } from "../state/connection.js";
import { can } from "../state/permissions.js";
import { Button, millis, Notice, useQuery } from "../ui/index.js";

/** The deadline of a call to a node that may be cut off, in milliseconds. */
export const PATIENCE = 5000;
/** How long an outcome is shown, in milliseconds. */
const SHOWN = 10 * 60_000;
const dismissed = signal<string[]>([]);

/** The node's oldest running procedure whose kind has this prefix, with its events; or else the one that ended last. */
export function useProcedure(node: string, prefix: string) {
  const service = client(ProcedureService, node);
  const query = useQuery((signal) => service.listProcedures({}, { signal, timeoutMs: PATIENCE }), [node], {
    every: 3000,
    enabled: can("/", "Sys.Audit"),
  });
  const all = query.data?.procedures.filter(({ kind }) => kind.startsWith(prefix)) ?? [];
  const running = all.filter(({ state }) => state === State.RUNNING).at(-1);
  const ended = running ? undefined : all.sort((a, b) => millis(b.endTime) - millis(a.endTime))[0];
  const [events, setEvents] = useState<ProcedureEvent[]>([]);
  const id = running?.id;
  useEffect(() => {
    setEvents([]);
    if (!id) return;
    const stop = new AbortController();
    let afterSequence = 0n;
    const open = (signal: AbortSignal) => service.watchProcedure({ id, afterSequence }, { signal });
    void follow(stop.signal, open, ({ update }) => {
      if (update.case !== "event") return void query.reload();
      afterSequence = update.value.sequence;
      setEvents((earlier) => [...earlier, update.value]);
    });
    return () => stop.abort();
  }, [node, id]);
  const cancel = () => service.cancelProcedure({ id }, { timeoutMs: PATIENCE }).then(query.reload);
  return { running, ended, events, cancel, reload: query.reload };
}

/** The last step of a running procedure, or the outcome of a recent one. */
export function ProcedureNotice({ running, ended, events, cancel }: ReturnType<typeof useProcedure>) {
  if (running) {
    const stop = can("/", "Sys.Modify") && (
      <Button small disabled={running.cancelRequested} onClick={cancel}>
        Cancel change
      </Button>
    );
    return (
      <Notice title={sentence(running.description)} actions={stop}>
        <span role="status">{events.at(-1)?.message}</span>
      </Notice>
    );
  }
  if (!ended || dismissed.value.includes(ended.id) || Date.now() - millis(ended.endTime) > SHOWN) return null;
  const dismiss = (
    <Button small onClick={() => (dismissed.value = [...dismissed.value, ended.id])}>
      Dismiss
    </Button>
  );
  if (!ended.error)
    return (
      <Notice tone="good" title="Finished:" actions={dismiss}>
        {ended.description}
      </Notice>
    );
  return (
    <Notice
      tone={ended.cancelRequested ? "warn" : "bad"}
      title={ended.cancelRequested ? "Cancelled." : "The change failed."}
      actions={dismiss}
    >
      {sentence(ended.error.message)}
    </Notice>
  );
}
