// A plan as a table: where each guest goes and why, and which guests fit nowhere.
import "./placement.css";

import type { PlannedMove, UnplacedGuest } from "../../gen/quorate/ha/v1/placement_pb.js";
import { sentence } from "../api/errors.js";
import { can } from "../state/permissions.js";
import { findGuest, guestLabel } from "../state/resources.js";
import { bytes, type Column, count, GuestLink, Status, Table } from "../ui/index.js";

/** Whether the user may see plans, which name guests of the whole cluster. */
export const maySeePlans = (): boolean => can("/", "Sys.Audit") && can("/", "VM.Audit");

/** Past this many rows, they are one line high and only the visible ones are rendered. */
export const WRAPPED_MAX = 200;

/** A guest's label, for dialogs, where a link would change the page behind. */
export function nameOf(vmid: number): string {
  const guest = findGuest(vmid);
  return guest ? guestLabel(guest) : String(vmid);
}

/** The warning for a drain that was planned without the checks of some migrations. */
export const uncheckedText = (unchecked: number): string =>
  `${count(unchecked, "migration")} could not be checked, and may be rejected.`;

type Row = PlannedMove | UnplacedGuest;

const vmidOf = ({ guest }: Row) => guest?.vmid ?? 0;

function Reason({ row, brief }: { row: Row; brief: boolean }) {
  const text = row.reason && sentence(row.reason);
  return (
    <>
      {"target" in row ? <span class="muted">{text}</span> : text}
      {"target" in row && row.oneWay && " It cannot migrate back from that newer CPU."}
      {/* The reason names only the first nodes. */}
      {!brief && row.nodes.length > 2 && (
        <details class="placement-verdicts">
          <summary>Each node</summary>
          {row.nodes.map(({ node, summary }) => (
            <p key={node}>
              <strong>{node}:</strong> {sentence(summary)}
            </p>
          ))}
        </details>
      )}
    </>
  );
}

interface Props {
  label: string;
  moves: PlannedMove[];
  unplaced?: UnplacedGuest[];
  /** Whether the guests come from several nodes. */
  sources?: boolean;
  /** Whether guests are links. */
  links?: boolean;
  /** Whether the guests are migrated, which restarts containers. */
  migrates?: boolean;
}

/** The guests that fit nowhere come first. */
export function PlanTable({ label, moves, unplaced = [], sources, links, migrates }: Props) {
  const rows: Row[] = [...unplaced, ...moves];
  const wrap = rows.length <= WRAPPED_MAX;
  const target = (row: Row) => {
    if (!("target" in row)) return <Status tone="bad">Nowhere</Status>;
    const restarts = migrates && row.guest?.type === "lxc";
    return <Status tone={restarts ? "warn" : "good"}>{restarts ? `${row.target} (restart)` : row.target}</Status>;
  };
  const columns: (Column<Row> | false | undefined)[] = [
    { title: "Guest", width: 170, cell: (row) => (links ? <GuestLink vmid={vmidOf(row)} /> : nameOf(vmidOf(row))) },
    { title: "Memory", width: 90, align: "right", optional: true, cell: ({ guest }) => bytes(guest?.memoryBytes ?? 0) },
    sources && { title: "From", width: 100, cell: ({ guest }) => guest?.node },
    { title: "Target", width: 140, cell: target },
    { title: "Why", cell: (row) => <Reason row={row} brief={!wrap} /> },
  ];
  if (rows.length === 0) return null;
  return <Table label={label} rows={rows} rowKey={vmidOf} columns={columns} wrap={wrap} />;
}
