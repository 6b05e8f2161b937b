// The progress of a node's maintenance, until its guests are back.
import {
  MaintenanceService,
  type NodeMaintenance,
  NodeMaintenance_Phase as Phase,
  GuestProgress_State as State,
} from "../../gen/quorate/ha/v1/maintenance_pb.js";
import { client } from "../api/client.js";
import { maySeePlans } from "../placement/plan.js";
import { MoveProgress, useMoves } from "../placement/progress.js";
import { readOnly } from "../state/quorum.js";
import { inMaintenance, type NodeProps } from "../state/resources.js";
import { Button, Card, count, ErrorState, millis, Notice, Status, type Tone, when } from "../ui/index.js";
import { startMaintenance } from "./actions.js";
import { mayMoveGuests } from "./may.js";

function headline({ node, enabled, phase, guests }: NodeMaintenance): [Tone, string] {
  const left = guests.filter(({ state }) => state === State.LEFT).length;
  if (phase === Phase.DRAINING) return ["busy", `Moving guests off ${node}…`];
  if (phase === Phase.RETURNING) return ["busy", `Bringing guests back to ${node}…`];
  if (phase === Phase.BLOCKED) return ["bad", `Some guests cannot ${enabled ? "leave" : "return to"} ${node}.`];
  if (left > 0) return ["warn", `${node} is drained, except for ${count(left, "guest")}.`];
  return ["good", `${node} is drained: no guest runs on it.`];
}

/** For a user who may not see the guests, and for the maintenance mode of an earlier release. */
const Plain = ({ node }: NodeProps) =>
  inMaintenance(node) ? (
    <Notice tone="warn" title="In maintenance.">
      No guest is placed on this node.
    </Notice>
  ) : null;

function Progress({ node }: NodeProps) {
  const { name } = node;
  const { data, error, loading, reload } = useMoves(name);
  const entry = data?.nodes[0];
  if (!entry) {
    return (
      <>
        {!loading && <Plain node={node} />}
        {error !== undefined && <ErrorState error={error} retry={reload} />}
      </>
    );
  }
  const { enabled, phase, user, since, guests } = entry;
  const [tone, text] = headline(entry);
  const disable = (noReturn: boolean) =>
    client(MaintenanceService).disableMaintenance({ node: name, noReturn }).then(reload);
  const actions = mayMoveGuests() && phase === Phase.BLOCKED && (
    <>
      <Button
        small
        icon="refresh"
        disabled={readOnly.value}
        onClick={() => (enabled ? startMaintenance(name) : disable(false))}
      >
        Retry
      </Button>
      {!enabled && (
        <Button small disabled={readOnly.value} onClick={() => disable(true)}>
          Leave them where they are
        </Button>
      )}
    </>
  );
  return (
    <Card title="Maintenance" actions={actions}>
      <p role="status">
        <Status tone={tone}>{text}</Status>{" "}
        <span class="muted">
          {enabled ? "Started" : "Ended"} {user && `by ${user} `}at {when(millis(since))}.
        </span>
      </p>
      <MoveProgress label="Guests of the maintenance" guests={guests} meter={phase === Phase.DRAINING} />
    </Card>
  );
}

/** The card; nothing unless the node is in maintenance or waits for its guests. */
export function MaintenanceProgress({ node }: NodeProps) {
  if (!inMaintenance(node) && !node.maintenancePhase) return null;
  return maySeePlans() ? <Progress node={node} /> : <Plain node={node} />;
}
