// Rebalancing: the proposal, and the progress of the migrations that were applied.
import { computed } from "@preact/signals";
import { useEffect, useRef, useState } from "preact/hooks";

import {
  MaintenanceService,
  type RebalanceResponse,
  type Rebalancing,
  GuestProgress_State as State,
} from "../../gen/quorate/ha/v1/maintenance_pb.js";
import { client } from "../api/client.js";
import { reasonOf } from "../api/errors.js";
import { mayMoveGuests } from "../nodes/may.js";
import { readOnly } from "../state/quorum.js";
import { guests, inMaintenance, isRunning, nodes, onlineNodes } from "../state/resources.js";
import {
  Button,
  Card,
  confirm,
  count,
  Loaded,
  millis,
  percent,
  Status,
  type Tone,
  useQuery,
  when,
} from "../ui/index.js";
import { PlanTable } from "./plan.js";
import { MoveProgress, useMoves } from "./progress.js";

/** How long a finished rebalancing is shown after its start, in milliseconds. */
const SHOWN = 24 * 3_600_000;

/** The running guests with their nodes and sizes, and the nodes in maintenance. It does not change with their usage. */
const layout = computed(() =>
  [
    ...guests.value.filter(isRunning).map(({ vmid, node, cpus, memoryBytes }) => [vmid, node, cpus, memoryBytes]),
    ...nodes.value.filter(inMaintenance).map(({ name }) => name),
  ].join(),
);

/** Applies the migrations that the dialog lists, whatever is proposed by then. */
function confirmApply({ moves }: RebalanceResponse, applied: () => unknown): void {
  const listed = moves.map(({ guest, target }) => ({ vmid: guest?.vmid, target }));
  const containers = moves.filter(({ guest }) => guest?.type === "lxc").length;
  confirm({
    title: `Apply ${count(moves.length, "migration")}?`,
    body: `They run one at a time, and continue if you close this page. VMs are migrated live.${
      containers ? ` ${count(containers, "container is", "containers are")} restarted.` : ""
    }`,
    action: "Apply",
    run: () => client(MaintenanceService).rebalance({ apply: true, moves: listed }).then(applied),
  });
}

function Proposal({ applied }: { applied: () => unknown }) {
  const [containers, setContainers] = useState(false);
  const query = useQuery(
    (signal) => client(MaintenanceService).rebalance({ containers }, { signal }),
    [containers, onlineNodes.value],
    { watch: ["datacenter.cfg", "ha/resources.cfg", "ha/rules.cfg", "ha/groups.cfg"] },
  );
  const planned = useRef(layout.value);
  useEffect(() => {
    if (planned.current !== layout.value) void query.reload();
    planned.current = layout.value;
  }, [layout.value]);
  const { data } = query;
  // The session of a read-only link may not call the method, even for a proposal.
  if (!mayMoveGuests() && query.error && reasonOf(query.error) === "PERMISSION_DENIED") return null;
  const actions = (
    <>
      <label class="check">
        <input type="checkbox" checked={containers} onChange={(event) => setContainers(event.currentTarget.checked)} />
        Also restart containers
      </label>
      <Button icon="refresh" onClick={query.reload}>
        Plan again
      </Button>
      {mayMoveGuests() && (
        <Button
          kind="primary"
          disabled={readOnly.value || (!data?.moves.length && "No migration is proposed.")}
          onClick={() => data && confirmApply(data, applied)}
        >
          Apply
        </Button>
      )}
    </>
  );
  return (
    <Card title="Rebalancing" actions={actions}>
      <Loaded query={query}>
        {({ moves, imbalanceBefore: before, imbalanceAfter: after }) => (
          <>
            <p role="status">
              {moves.length > 0
                ? `${count(moves.length, "migration")} would reduce the imbalance from ${percent(before)} to ${percent(after)}.`
                : `No migration would even out the load enough. The imbalance is ${percent(before)}.`}
            </p>
            <PlanTable label="Proposed migrations" moves={moves} sources links migrates />
          </>
        )}
      </Loaded>
    </Card>
  );
}

function outcome({ running, guests }: Rebalancing): [Tone, string] {
  const moved = guests.filter(({ state }) => state === State.MOVED).length;
  if (running) return ["busy", "Migrating guests…"];
  if (moved === guests.length) return ["good", `Finished with ${count(moved, "migration")}.`];
  return ["warn", `Stopped after ${moved} of ${count(guests.length, "migration")}.`];
}

function Applied({ rebalancing, reload }: { rebalancing: Rebalancing; reload: () => unknown }) {
  const { running, guests, user, since } = rebalancing;
  const [tone, text] = outcome(rebalancing);
  const cancel = running && mayMoveGuests() && (
    <Button disabled={readOnly.value} onClick={() => client(MaintenanceService).cancelRebalance({}).then(reload)}>
      Cancel the remaining migrations
    </Button>
  );
  return (
    <Card title={running ? "Rebalancing" : "Last rebalancing"} actions={cancel}>
      <p role="status">
        <Status tone={tone}>{text}</Status>{" "}
        <span class="muted">
          Started {user ? `by ${user}` : "automatically"} at {when(millis(since))}.
        </span>
      </p>
      <MoveProgress label="Migrations of the rebalancing" guests={guests} meter={running} />
    </Card>
  );
}

/** The running rebalancing, or else a proposal and the last one. */
export function Rebalance() {
  const { data, reload } = useMoves();
  const last = data?.rebalancing;
  return (
    <>
      {!last?.running && <Proposal key={String(last?.id ?? 0)} applied={reload} />}
      {last && (last.running || Date.now() - millis(last.since) < SHOWN) && (
        <Applied rebalancing={last} reload={reload} />
      )}
    </>
  );
}
