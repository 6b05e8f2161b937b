// Draining a node: the plan with each guest's target and obstacles.
import { useEffect, useState } from "preact/hooks";

import {
  EvacuationService,
  type PlanEvacuationResponse as Placement,
} from "../../gen/quorate/cluster/v1/evacuation_pb.js";
import { client } from "../api/client.js";
import { errorText, sentence } from "../api/errors.js";
import { nameOf } from "../placement/plan.js";
import { findGuest, guests, inMaintenance, isContainer, isRunning, nodes, onlineNodes } from "../state/resources.js";
import { href, navigate } from "../state/router.js";
import {
  Advanced,
  CheckField,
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
  { title: "Guest", width: 180, cell: ({ vmid }) => nameOf(vmid) },
  { title: "Target", width: 100, cell: ({ target }) => target || "Nowhere" },
  {
    title: "Check",
    cell: ({ vmid, obstacles, reason }) => (
      <>
        <Status tone={obstacles.length ? "bad" : "good"}>{obstacles.map(sentence).join(" ") || method(vmid)}</Status>
        {obstacles.length === 0 && reason && <div class="muted">{sentence(reason)}</div>}
      </>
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
  const excluded = nodes.value.filter(inMaintenance).map(({ name }) => name);
  const form = useForm({
    initial: { targets: others.filter((name) => !excluded.includes(name)), parallel: "2", limit: "", partial: false },
    validate: ({ targets }) => ({ targets: targets.length === 0 && "Select at least one node." }),
    errors: { PROCEDURE_RUNNING: `${node} is already being drained. Its summary shows the progress.` },
    async submit({ targets, parallel, limit, partial }) {
      const bytesPerSecond = limit ? BigInt(Math.round(Number(limit) * 2 ** 20)) : undefined;
      await client(EvacuationService, node).evacuateNode({
        options: { node, targets, maxParallel: Number(parallel), bytesPerSecond, partial },
      });
      drainsStarted.value += 1;
      navigate(href.node(node, "summary"));
    },
  });
  const { rows, done, error } = usePlan(node, form.values.targets);
  const total = guests.value.filter((guest) => guest.node === node).length;
  const blocked = rows.filter(({ obstacles }) => obstacles.length > 0).length;
  const lacksRoom = rows.some(({ blocksAll }) => blocksAll);
  const isStuck = lacksRoom && !form.values.partial;
  const disabled = total === 0 || (isStuck && "Some guests fit nowhere. Allow a partial drain, or make room first.");
  const outlook = isStuck
    ? "Memory or HA rules leave some guests without a target, so nothing would be migrated."
    : blocked
      ? `${count(blocked, "guest")} will stay unless another target qualifies.`
      : "All guests can be migrated.";
  return (
    <FormDialog title={`Drain ${node}`} form={form} close={close} action="Drain" wide disabled={disabled}>
      <p>
        Migrates all guests off {node} for good, stopped ones too, to targets that meet their needs and rules. Local
        disks are copied. To get them back afterwards, use maintenance instead.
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
              {!done ? `Checked ${rows.length} of ${count(total, "guest")}…` : outlook}
            </Status>
          </p>
        )
      )}
      {(lacksRoom || form.values.partial) && (
        <CheckField form={form} name="partial" label="Migrate the guests that fit, and leave the others" />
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
