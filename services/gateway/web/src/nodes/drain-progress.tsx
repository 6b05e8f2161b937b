// The progress of a node's running or recent drain.
import { anyUnpack } from "@bufbuild/protobuf/wkt";
import { signal } from "@preact/signals";
import { useEffect, useState } from "preact/hooks";

import { type EvacuationEvent, EvacuationEventSchema } from "../../gen/quorate/cluster/v1/evacuation_pb.js";
import {
  type Procedure,
  ProcedureService,
  Procedure_State as State,
} from "../../gen/quorate/cluster/v1/procedure_pb.js";
import { client } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { follow } from "../state/connection.js";
import { can } from "../state/permissions.js";
import { guests } from "../state/resources.js";
import {
  Button,
  Card,
  type Column,
  count,
  GuestLink,
  Meter,
  millis,
  Status,
  Table,
  type Tone,
  useQuery,
} from "../ui/index.js";

/** Counts the drains that this page has started, so that the card appears at once. */
export const drainsStarted = signal(0);

const dismissed = signal<string[]>([]);
/** How long a finished drain is shown, in milliseconds. */
const SHOWN = 10 * 60_000;

interface Row {
  vmid: number;
  target: string;
  tone: Tone;
  text: string;
}

const COLUMNS: Column<Row>[] = [
  { title: "Guest", width: 200, cell: ({ vmid }) => <GuestLink vmid={vmid} /> },
  { title: "Target", width: 120, cell: ({ target }) => target },
  { title: "State", cell: ({ tone, text }) => <Status tone={tone}>{text}</Status> },
];

function rowOf({ event }: EvacuationEvent, rows: Map<number, Row>): Row | undefined {
  if (!event.case || event.case === "finished") return undefined;
  const { vmid } = event.value;
  const target = "target" in event.value ? event.value.target : (rows.get(vmid)?.target ?? "");
  switch (event.case) {
    case "migrating":
      return { vmid, target, tone: "busy", text: "Starting" };
    case "progress":
      return {
        vmid,
        target,
        tone: "busy",
        text: `Migrating: ${event.value.state}${event.value.percent ? `, ${event.value.percent}%` : ""}`,
      };
    case "migrated": {
      const { downtimeMs, problems } = event.value;
      const text = [downtimeMs ? `Migrated (downtime ${downtimeMs} ms)` : "Migrated", ...problems].join("; ");
      return { vmid, target, tone: problems.length ? "warn" : "good", text };
    }
    case "remaining":
      return { vmid, target: "–", tone: "bad", text: event.value.reasons.map(sentence).join(" ") || "Not migrated" };
  }
}

function outcome({ state, error, cancelRequested }: Procedure, node: string): [Tone, string] {
  if (state === State.RUNNING) return ["busy", cancelRequested ? "Cancelling…" : "Migrating guests…"];
  if (state === State.SUCCEEDED) return ["good", `All guests have left ${node}.`];
  if (cancelRequested) return ["off", "Cancelled. Migrated guests stay on their targets."];
  return [
    "bad",
    error?.reason === "GUESTS_LEFT" ? "Some guests could not be migrated." : sentence(error?.message ?? ""),
  ];
}

function Progress({ node, listed, reload }: { node: string; listed: Procedure; reload: () => unknown }) {
  const { id } = listed;
  const [rows, setRows] = useState<Row[]>([]);
  const [finished, setFinished] = useState<Procedure>();
  useEffect(() => {
    const stop = new AbortController();
    const known = new Map<number, Row>();
    let afterSequence = 0n;
    const open = (signal: AbortSignal) =>
      client(ProcedureService, node).watchProcedure({ id, afterSequence }, { signal });
    void follow(stop.signal, open, ({ update }) => {
      if (update.case === "finished") {
        setFinished(update.value);
        stop.abort();
      }
      if (update.case !== "event") return;
      afterSequence = update.value.sequence;
      const event = update.value.detail && anyUnpack(update.value.detail, EvacuationEventSchema);
      const row = event && rowOf(event, known);
      if (row) setRows([...known.set(row.vmid, row).values()]);
    });
    return () => stop.abort();
  }, [node, id]);
  const procedure = finished ?? listed;
  const isRunning = procedure.state === State.RUNNING;
  const [tone, text] = outcome(procedure, node);
  const moved = new Set(rows.filter((row) => row.tone === "good" || row.tone === "warn").map(({ vmid }) => vmid));
  const total = moved.size + guests.value.filter((guest) => guest.node === node && !moved.has(guest.vmid)).length;
  const actions = isRunning ? (
    can("/", "Sys.Modify") && (
      <Button
        disabled={procedure.cancelRequested}
        onClick={() => client(ProcedureService, node).cancelProcedure({ id }).then(reload)}
      >
        Cancel drain
      </Button>
    )
  ) : (
    <Button onClick={() => (dismissed.value = [...dismissed.value, id])}>Dismiss</Button>
  );
  return (
    <Card title="Drain" actions={actions}>
      <div class="stack">
        <p role="status">
          <Status tone={tone}>{text}</Status>
        </p>
        {isRunning && (
          <Meter
            progress
            label="Migrated"
            value={moved.size / (total || 1)}
            text={`${moved.size} of ${count(total, "guest")}`}
          />
        )}
        {rows.length > 0 && (
          <div class="node-plan">
            <Table label="Migrations of the drain" rows={rows} rowKey={({ vmid }) => vmid} columns={COLUMNS} wrap />
          </div>
        )}
      </div>
    </Card>
  );
}

/** The card; nothing if the node has not been drained recently. */
export function DrainProgress({ node }: { node: string }) {
  const query = useQuery(
    (signal) => client(ProcedureService, node).listProcedures({}, { signal }),
    [node, drainsStarted.value],
    { every: 10_000 },
  );
  const latest = query.data?.procedures.find(
    ({ kind, description }) => kind === "evacuation" && description.includes(`'${node}'`),
  );
  if (!latest || dismissed.value.includes(latest.id) || (latest.endTime && Date.now() - millis(latest.endTime) > SHOWN))
    return null;
  return <Progress key={latest.id} node={node} listed={latest} reload={query.reload} />;
}
