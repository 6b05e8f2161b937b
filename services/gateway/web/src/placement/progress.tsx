// The progress of each guest in a maintenance or a rebalancing.
import {
  type GuestProgress,
  MaintenanceService,
  GuestProgress_State as State,
} from "../../gen/quorate/ha/v1/maintenance_pb.js";
import { client } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { type Column, count, GuestLink, Meter, NodeLink, Status, Table, type Tone, useQuery } from "../ui/index.js";
import { WRAPPED_MAX } from "./plan.js";

/** The status of all maintenance and rebalancing, or of one node's maintenance, kept current. */
export const useMoves = (node = "") =>
  useQuery((signal) => client(MaintenanceService).getMaintenanceStatus({ node }, { signal }), [node], {
    watch: "ha/maintenance.json",
    every: 5000,
  });

const STATES: Record<State, [Tone, string]> = {
  [State.UNSPECIFIED]: ["off", "Unknown"],
  [State.WAITING]: ["off", "Waiting"],
  [State.MOVING]: ["busy", "Migrating"],
  [State.STOPPING]: ["busy", "Shutting down"],
  [State.STARTING]: ["busy", "Starting"],
  [State.BLOCKED]: ["bad", "Blocked"],
  [State.LEFT]: ["warn", "Left running"],
  [State.SHUT_DOWN]: ["warn", "Shut down"],
  [State.MOVED]: ["good", "Moved"],
};
const FINISHED: State[] = [State.MOVED, State.LEFT, State.SHUT_DOWN];

function GuestState({ guest: { state, cause, failures } }: { guest: GuestProgress }) {
  const [tone, text] = STATES[state] ?? STATES[State.UNSPECIFIED];
  return (
    <>
      <Status tone={tone}>{failures ? `${text} (${count(failures, "failed attempt")})` : text}</Status>{" "}
      {cause && <span class="muted">{sentence(cause)}</span>}
    </>
  );
}

const COLUMNS: Column<GuestProgress>[] = [
  { title: "Guest", width: 200, cell: ({ vmid }) => <GuestLink vmid={vmid} />, sort: ({ vmid }) => vmid },
  { title: "Target", width: 120, cell: ({ target }) => <NodeLink name={target} />, sort: ({ target }) => target },
  { title: "State", cell: (guest) => <GuestState guest={guest} />, sort: ({ state }) => state },
];

/** The guests' states, below a progress bar if `meter` is set. */
export function MoveProgress({ label, guests, meter }: { label: string; guests: GuestProgress[]; meter: boolean }) {
  const done = guests.filter(({ state }) => FINISHED.includes(state)).length;
  if (guests.length === 0) return null;
  return (
    <>
      {meter && (
        <Meter
          progress
          label="Done"
          value={done / guests.length}
          text={`${done} of ${count(guests.length, "guest")}`}
        />
      )}

      <Table
        label={label}
        rows={guests}
        rowKey={({ vmid }) => vmid}
        columns={COLUMNS}
        wrap={guests.length <= WRAPPED_MAX}
      />
    </>
  );
}
