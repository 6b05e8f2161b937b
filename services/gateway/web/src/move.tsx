// Sending a machine to another node: first what stands in the way, then the move.
import { useEffect, useState } from "preact/hooks";

import { GuestState } from "../gen/quorate/guest/v1/guest_pb.js";
import { migrations, said } from "./api.js";
import { type Machine, askMoves, online } from "./live.js";
import { nameOf } from "./machines.js";
import { Act, Dialog, State, tell } from "./parts.js";

/** Milliseconds after which it is checked again whether an obstacle is still there. */
const AGAIN = 3000;

/** Begins the move; ends when it is under way. The rest is told where all moves are. */
async function begin(machine: Machine, wanted: { target: string; online: boolean; withLocalDisks: boolean }): Promise<void> {
  const stream = migrations.migrate({ vmid: machine.vmid, ...wanted });
  await new Promise<void>((begun, refused) => {
    void (async () => {
      try {
        for await (const { event } of stream) {
          begun();
          if (event.case !== "ended") continue;
          const { moved, message, problems } = event.value;
          if (moved) tell(`${nameOf(machine)} was migrated to ${wanted.target}.${problems.length ? ` ${problems.join(" ")}` : ""}`, problems.length ? "warn" : "good");
          else tell(`${nameOf(machine)} was not migrated and remains on ${machine.node}: ${message}`, "bad");
        }
      } catch (error) {
        refused(error);
      }
    })();
  });
  await askMoves(new AbortController().signal).catch(() => {});
}

/** Asks where to, and shows the obstacles of that way. */
export function Move({ machine, close }: { machine: Machine; close: () => void }) {
  const targets = online.value.filter((node) => node !== machine.node);
  const [target, setTarget] = useState(targets[0] ?? "");
  const [withLocalDisks, setWithLocalDisks] = useState(true);
  const [obstacles, setObstacles] = useState<string[] | undefined>();
  const runs = machine.status?.state !== GuestState.STOPPED;
  const wanted = { target, online: runs, withLocalDisks: runs && withLocalDisks };
  useEffect(() => {
    let current = true;
    let later: ReturnType<typeof setTimeout> | undefined;
    const check = async () => {
      const asked = migrations.check({ migrate: { vmid: machine.vmid, ...wanted } }, { timeoutMs: 60_000 });
      const found = await asked.then(({ obstacles }) => obstacles, (error: unknown) => [said(error)]);
      if (!current) return;
      setObstacles(found);
      if (found.length) later = setTimeout(() => void check(), AGAIN);
    };
    setObstacles(undefined);
    void check();
    return () => ((current = false), clearTimeout(later));
  }, [target, withLocalDisks]);
  const off = !obstacles ? "Checks are running" : obstacles.length > 0 && "The migration checks failed";
  return (
    <Dialog title={`Migrate ${nameOf(machine)} (${machine.vmid})`} close={close}>
      <p>
        {runs ? "Live" : "Offline"} migration from {machine.node}{runs && ", with a brief downtime"}.
      </p>
      <label>
        To
        <select value={target} onChange={(event) => setTarget(event.currentTarget.value)}>
          {targets.map((node) => (
            <option key={node}>{node}</option>
          ))}
        </select>
      </label>
      {runs && (
        <label class="check">
          <input type="checkbox" checked={withLocalDisks} onChange={(event) => setWithLocalDisks(event.currentTarget.checked)} />
          Copy local disks from {machine.node}
        </label>
      )}
      <div aria-live="polite">
        {!obstacles && <State tone="busy">Checking both nodes …</State>}
        {obstacles?.length === 0 && <State tone="good">All checks passed.</State>}
        <ul class="obstacles">
          {obstacles?.map((obstacle) => (
            <li key={obstacle}>
              <State tone="bad">{obstacle}</State>
            </li>
          ))}
        </ul>
      </div>
      <footer>
        <button type="button" class="plain" onClick={close}>
          Cancel
        </button>
        <Act kind="primary" off={off} run={() => begin(machine, wanted).then(close)}>
          Migrate
        </Act>
      </footer>
    </Dialog>
  );
}
