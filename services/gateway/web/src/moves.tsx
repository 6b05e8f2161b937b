// Machines on their way: how far each is, what it costs, and ending it.
import type { MigrateResponse, Progress } from "../gen/quorate/migration/v1/migration_pb.js";
import { READ, migrations } from "./api.js";
import { bytes, lasting } from "./format.js";
import { machines, moves, now, progress, readOnly } from "./live.js";
import { nameOf } from "./machines.js";
import { Act, Empty, Panel, tell } from "./parts.js";

const WORDS: Record<string, string> = {
  preparing: "Preparing",
  mirroring: "Copying disks",
  precopy: "Copying memory",
  switching: "Switching over",
  committed: "Committed",
  aborting: "Rolling back",
};

function share({ memoryTransferred, memoryRemaining, diskDone, diskTotal }: Progress): number | undefined {
  const done = Number(memoryTransferred + diskDone);
  const all = Number(memoryTransferred + memoryRemaining + diskTotal);
  return all ? Math.min(done / all, 1) : undefined;
}

/** How far a move is, in one line. */
export function Bar({ told, target }: { told: MigrateResponse | undefined; target: string }) {
  const far = told?.event.case === "progress" ? told.event.value : undefined;
  const part = far && share(far);
  return (
    <div class="move">
      <progress {...(part === undefined ? {} : { value: part })} aria-label={`Migration to ${target}`} />
      <span class="faint">
        to {target}
        {far && `, ${(WORDS[far.state] ?? far.state).toLowerCase()}`}
        {part !== undefined && ` ${Math.round(part * 100)} %`}
      </span>
    </div>
  );
}

/** The view. */
export function Moves() {
  const cancel = (vmid: number) => migrations.cancel({ vmid }, { timeoutMs: READ }).then(() => tell("Cancelling the migration …", "busy"));
  return (
    <Panel title="Running migrations">
      {moves.value.length === 0 && <Empty>No running migrations. Finished ones are in the cluster log.</Empty>}
      {moves.value.length > 0 && (
        <div class="scroll">
          <table>
            <thead>
              <tr>
                <th>Guest</th>
                <th>From</th>
                <th>To</th>
                <th>Progress</th>
                <th class="number">Rate</th>
                <th class="number" title="Expected downtime if the switchover happened now">Downtime</th>
                <th class="number">Elapsed</th>
                <th>
                  <span class="hidden">Actions</span>
                </th>
              </tr>
            </thead>
            <tbody>
              {moves.value.map((move) => {
                const told = progress.value[move.migrationId];
                const far = told?.event.case === "progress" ? told.event.value : undefined;
                const machine = machines.value.find((machine) => machine.vmid === move.vmid);
                return (
                  <tr key={move.migrationId}>
                    <th scope="row">
                      {machine ? nameOf(machine) : `VM ${move.vmid}`} <span class="faint">{move.vmid}</span>
                    </th>
                    <td data-of="From">{move.source}</td>
                    <td data-of="To">{move.target}</td>
                    <td>
                      <Bar told={told} target={move.target} />
                    </td>
                    <td class="number" data-of="Rate">{far?.bytesPerSecond ? `${bytes(far.bytesPerSecond)}/s` : "–"}</td>
                    <td class="number" data-of="Downtime">{far?.expectedDowntimeMs ? `${far.expectedDowntimeMs} ms` : "–"}</td>
                    <td class="number" data-of="Elapsed">{lasting(now.value - Number(move.started) * 1000)}</td>
                    <td class="actions">
                      <Act run={() => cancel(move.vmid)} off={readOnly.value}>
                        Cancel
                      </Act>
                    </td>
                  </tr>
                );
              })}
            </tbody>
          </table>
        </div>
      )}
    </Panel>
  );
}
