// What can be done to a node: drain, maintenance mode and removal.
import { HaService } from "../../gen/quorate/ha/v1/ha_pb.js";
import { type NodeResource, NodeResource_State as State } from "../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../api/client.js";
import { can } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { type NodeProps, nodes, onlineNodes } from "../state/resources.js";
import { Button, confirm, lazy, Menu, type MenuItem, openDialog, toast } from "../ui/index.js";

const DrainDialog = lazy(() => import("./drain.js").then((module) => module.DrainDialog), true);
const RemoveDialog = lazy(() => import("./remove.js").then((module) => module.RemoveDialog), true);

const mayDrain = () => can("/", "Sys.Console") && can("/vms", "VM.Migrate") && nodes.value.length > 1;
const drain = (node: string) => void openDialog((close) => <DrainDialog node={node} close={close} />);

/** Why a node cannot be drained now; empty if it can. */
function drainObstacle({ name, state }: NodeResource): string {
  if (state === State.OFFLINE) return "Guests can only be migrated from a node that is online.";
  return readOnly.value || (onlineNodes.value.some((other) => other !== name) ? "" : "No other node is online.");
}

/** Asks whether to turn maintenance mode on or off. */
export function confirmMaintenance(node: string, enable: boolean): void {
  void confirm({
    title: `${enable ? "Start" : "End"} maintenance of ${node}?`,
    body: enable
      ? "HA migrates its guests to other nodes, and places none here until maintenance ends. Other guests stay; drain the node to move them too."
      : "HA may place guests on this node again.",
    action: enable ? "Start maintenance" : "End maintenance",
    async run() {
      await client(HaService).command({ command: { case: "maintenance", value: { node, enable } } });
      toast(`HA was asked to ${enable ? "start" : "end"} maintenance of ${node}.`);
    },
  });
}

function moreItems({ name, state, haState }: NodeResource): MenuItem[] {
  const inMaintenance = haState === "maintenance";
  return [
    can("/", "Sys.Console") && {
      label: inMaintenance ? "End maintenance" : "Start maintenance",
      icon: "wrench",
      disabled: readOnly.value || (!haState && "Maintenance mode applies to HA guests, and HA is not in use."),
      run: () => confirmMaintenance(name, !inMaintenance),
    },
    can("/", "Sys.Modify") && {
      label: "Remove from cluster",
      icon: "trash",
      danger: true,
      disabled: readOnly.value || (state !== State.OFFLINE && "Drain the node and power it off first."),
      run: () => void openDialog((close) => <RemoveDialog node={name} close={close} />),
    },
  ];
}

/** The actions of a node, for its row in a table. */
export function nodeMenu(node: NodeResource): MenuItem[] {
  return [
    mayDrain() && { label: "Drain", icon: "migrate", disabled: drainObstacle(node), run: () => drain(node.name) },
    ...moreItems(node),
  ];
}

/** The actions in a node's header. */
export function NodeActions({ node }: NodeProps) {
  const more = moreItems(node);
  return (
    <>
      {mayDrain() && (
        <Button icon="migrate" disabled={drainObstacle(node)} onClick={() => drain(node.name)}>
          Drain
        </Button>
      )}
      {more.some(Boolean) && <Menu label="More" items={more} />}
    </>
  );
}
