// Starting a rolling update, after a dry run of it.
import {
  type NodeUpdatePlan,
  type PlanRollingUpdateResponse,
  RebootPolicy,
  UpdateService,
} from "../../gen/quorate/cluster/v1/update_pb.js";
import { client } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { nameOf, uncheckedText } from "../placement/plan.js";
import { can } from "../state/permissions.js";
import { nodes } from "../state/resources.js";
import { session } from "../state/session.js";
import {
  Advanced,
  Button,
  CheckField,
  ChecksField,
  type Column,
  count,
  FormDialog,
  Loaded,
  list,
  Notice,
  SelectField,
  Status,
  Table,
  TextField,
  useForm,
  useQuery,
} from "../ui/index.js";

/** Whether the user may start, pause, resume and cancel an update. */
export const mayUpdate = (): boolean =>
  (["Sys.Modify", "Sys.PowerMgmt", "Sys.Console", "VM.Audit", "VM.Migrate", "VM.PowerMgmt"] as const).every(
    (privilege) => can("/", privilege),
  );

const REBOOTS: Record<RebootPolicy, string> = {
  [RebootPolicy.UNSPECIFIED]: "As configured on each node",
  [RebootPolicy.IF_NEEDED]: "If needed",
  [RebootPolicy.ALWAYS]: "Always",
  [RebootPolicy.NEVER]: "Never",
};

/** Guests that a row names. */
const NAMED_MAX = 4;

const brief = (texts: string[]) =>
  list(texts.length > NAMED_MAX + 1 ? [...texts.slice(0, NAMED_MAX), `${texts.length - NAMED_MAX} more`] : texts);

function Guests({ plan: { moves, unchecked, shutdowns, inMaintenance, obstacles } }: { plan: NodeUpdatePlan }) {
  return (
    <>
      {moves.length > 0 && <div>{brief(moves.map(({ vmid, target }) => `${nameOf(vmid)} to ${target}`))}</div>}
      {unchecked > 0 && <Status tone="warn">{uncheckedText(unchecked)}</Status>}
      {shutdowns.length > 0 && <Status tone="warn">Shut down: {brief(shutdowns.map(nameOf))}</Status>}
      {moves.length + shutdowns.length + obstacles.length === 0 && <div class="muted">None is running</div>}
      {inMaintenance && <div class="muted">The node stays in maintenance.</div>}
    </>
  );
}

const COLUMNS: Column<NodeUpdatePlan>[] = [
  { title: "Node", width: 90, cell: ({ node }) => node },
  { title: "Guests", cell: (plan) => <Guests plan={plan} /> },
  { title: "Reboot", width: 100, optional: true, cell: ({ reboot }) => (reboot ? REBOOTS[reboot] : "Unknown") },
  {
    title: "Check",
    cell: ({ obstacles, hasCommand }) => (
      <Status tone={obstacles.length || !hasCommand ? "bad" : "good"}>
        {obstacles.map(sentence).join(" ") || (hasCommand ? "Ready" : "Unknown")}
      </Status>
    ),
  },
];

const countObstacles = (plan: PlanRollingUpdateResponse) =>
  plan.nodes.reduce((sum, { obstacles }) => sum + obstacles.length, plan.obstacles.length);

/** The dialog. The plan follows the options. */
export function StartDialog({ started, close }: { started: () => unknown; close: () => void }) {
  const service = client(UpdateService);
  const names = nodes.value.map(({ name }) => name);
  const form = useForm({
    initial: { nodes: names, reboot: String(RebootPolicy.UNSPECIFIED), shutdown: false, minutes: "" },
    async submit({ minutes }): Promise<void> {
      const nodeTimeout = minutes ? { seconds: BigInt(Math.round(Number(minutes) * 60)) } : undefined;
      // The order is that of the plan, even if another node serves the page by now.
      const order = preview.data?.nodes.map(({ node }) => node) ?? options.nodes;
      await service.startRollingUpdate({ options: { ...options, nodes: order, nodeTimeout } });
      await started();
    },
  });
  const { reboot, shutdown } = form.values;
  const isServing = (name: string) => Number(name === session.value?.node);
  const chosen = names.filter((name) => form.values.nodes.includes(name)).sort((a, b) => isServing(a) - isServing(b));
  const options = { nodes: chosen, reboot: Number(reboot) as RebootPolicy, shutdownUnplaced: shutdown };
  const preview = useQuery(
    (signal) => service.planRollingUpdate({ options }, { signal }),
    [chosen.join(), reboot, shutdown],
    { enabled: chosen.length > 0 },
  );
  const obstacles = preview.data ? countObstacles(preview.data) : 0;
  const disabled =
    (!mayUpdate() && "You need the privileges Sys.Modify and Sys.PowerMgmt on /.") ||
    (chosen.length === 0 && "Select at least one node.") ||
    (!preview.data && "The plan is not ready.") ||
    (obstacles > 0 && `Resolve the ${count(obstacles, "obstacle")} first.`);
  const again = (
    <Button icon="refresh" disabled={chosen.length === 0} onClick={preview.reload}>
      Check again
    </Button>
  );
  return (
    <FormDialog
      title="Rolling update"
      form={form}
      close={close}
      action="Start update"
      actions={again}
      disabled={disabled}
      wide
    >
      <p>The nodes are updated in this order. Nothing changes until you start.</p>
      {chosen.length > 0 && (
        <Loaded query={preview}>
          {(plan) => (
            <>
              {plan.obstacles.length > 0 && <Notice tone="warn">{plan.obstacles.map(sentence).join(" ")}</Notice>}
              <Table label="Plan of the update" rows={plan.nodes} rowKey={({ node }) => node} columns={COLUMNS} wrap />
            </>
          )}
        </Loaded>
      )}
      <ChecksField form={form} name="nodes" label="Nodes" options={names} />
      <SelectField
        form={form}
        name="reboot"
        label="Reboot"
        options={Object.entries(REBOOTS).map(([value, label]) => ({ value, label }))}
      />
      <CheckField
        form={form}
        name="shutdown"
        label="Shut down guests that fit on no other node"
        hint="They are started again when their node is done."
      />
      <Advanced>
        <TextField
          form={form}
          name="minutes"
          label="Time limit for a node to return"
          type="number"
          min={1}
          max={1440}
          unit="min"
          placeholder="20"
        />
      </Advanced>
    </FormDialog>
  );
}
