// Draining a node: the plan with each guest's target and obstacles.
import { useEffect, useState } from "preact/hooks";

import {
  EvacuationService,
  type PlanEvacuationResponse as Placement,
} from "../../gen/quorate/cluster/v1/evacuation_pb.js";
import { client } from "../api/client.js";
import { errorText, sentence } from "../api/errors.js";
import { findGuest, guestLabel, guests, isContainer, isRunning, nodes, onlineNodes } from "../state/resources.js";
import { href, navigate } from "../state/router.js";
import {
  Advanced,
  ChecksField,
  type Column,
  count,
  Empty,
  FieldRow,
  FormDialog,
  Notice,
  Status,
  Table,
  TextField,
  useForm,
} from "../ui/index.js";
import { drainsStarted } from "./drain-progress.js";

function method(vmid: number): string {
  const guest = findGuest(vmid);
  if (!guest || !isRunning(guest)) return "Offline migration";
  return isContainer(guest) ? "Restarts on the target" : "Live migration";
}

const COLUMNS: Column<Placement>[] = [
  {
    title: "Guest",
    width: 180,
    cell({ vmid }) {
      const guest = findGuest(vmid);
      return guest ? guestLabel(guest) : vmid;
    },
  },
  { title: "Target", width: 100, cell: ({ target }) => target },
  {
    title: "Check",
    cell: ({ vmid, obstacles }) => (
      <Status tone={obstacles.length ? "bad" : "good"}>{obstacles.map(sentence).join(" ") || method(vmid)}</Status>
    ),
  },
];

/** Streams the plan for these targets. */
function usePlan(node: string, targets: string[]) {
  const [plan, setPlan] = useState<{ rows: Placement[]; done?: true; error?: unknown }>({ rows: [] });
  useEffect(() => {
    const stop = new AbortController();
    const rows: Placement[] = [];
    const publish = (end: { done?: true; error?: unknown } = {}) =>
      stop.signal.aborted || setPlan({ rows: [...rows], ...end });
    const read = async () => {
      for await (const row of client(EvacuationService, node).planEvacuation(
        { options: { node, targets } },
        { signal: stop.signal },
      )) {
        rows.push(row);
        publish();
      }
    };
    publish();
    if (targets.length > 0)
      read().then(
        () => publish({ done: true }),
        (error: unknown) => publish({ error }),
      );
    return () => stop.abort();
  }, [node, targets.join()]);
  return plan;
}

/** The dialog. The drained node coordinates, so that every browser finds the procedure there. */
export function DrainDialog({ node, close }: { node: string; close: () => void }) {
  const others = onlineNodes.value.filter((name) => name !== node);
  const inMaintenance = nodes.value.filter(({ haState }) => haState === "maintenance").map(({ name }) => name);
  const form = useForm({
    initial: { targets: others.filter((name) => !inMaintenance.includes(name)), parallel: "2", limit: "" },
    validate: ({ targets }) => ({ targets: targets.length === 0 && "Select at least one node." }),
    errors: { PROCEDURE_RUNNING: `${node} is already being drained. Its summary shows the progress.` },
    async submit({ targets, parallel, limit }) {
      const bytesPerSecond = limit ? BigInt(Math.round(Number(limit) * 2 ** 20)) : undefined;
      await client(EvacuationService, node).evacuateNode({
        options: { node, targets, maxParallel: Number(parallel), bytesPerSecond },
      });
      drainsStarted.value += 1;
      navigate(href.node(node, "summary"));
    },
  });
  const { rows, done, error } = usePlan(node, form.values.targets);
  const total = guests.value.filter((guest) => guest.node === node).length;
  const blocked = rows.filter(({ obstacles }) => obstacles.length > 0).length;
  return (
    <FormDialog title={`Drain ${node}`} form={form} close={close} action="Drain" wide disabled={total === 0}>
      <p>
        Migrates all guests off {node}, the largest first, each to the target with the least assigned memory. Local
        disks are copied.
      </p>
      <ChecksField form={form} name="targets" label="Targets" options={others} />
      {total === 0 && <Empty title={`${node} has no guests`} icon="check" />}
      {rows.length > 0 && (
        <Table label="Planned migrations" rows={rows} rowKey={({ vmid }) => vmid} columns={COLUMNS} wrap />
      )}
      {error ? (
        <Notice tone="bad">{errorText(error)}</Notice>
      ) : (
        total > 0 &&
        form.values.targets.length > 0 && (
          <p role="status">
            <Status tone={done ? (blocked ? "warn" : "good") : "busy"}>
              {!done
                ? `Checked ${rows.length} of ${count(total, "guest")}…`
                : blocked
                  ? `${count(blocked, "guest")} will stay unless another target qualifies.`
                  : "All guests can be migrated."}
            </Status>
          </p>
        )
      )}
      <Advanced>
        <FieldRow>
          <TextField
            form={form}
            name="parallel"
            label="Concurrent migrations"
            type="number"
            min={1}
            max={16}
            required
          />
          <TextField
            form={form}
            name="limit"
            label="Bandwidth per guest"
            type="number"
            min={0}
            unit="MiB/s"
            hint="Empty uses the cluster's limit; 0 is unlimited."
          />
        </FieldRow>
      </Advanced>
    </FormDialog>
  );
}
