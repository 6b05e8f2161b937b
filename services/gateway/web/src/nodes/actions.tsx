// What can be done to a node: drain, maintenance mode, reboot, shutdown and removal.
import { type NodeResource, NodeResource_State as State } from "../../gen/quorate/usage/v1/usage_pb.js";
import { can } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { inMaintenance, type NodeProps, nodes, onlineNodes } from "../state/resources.js";
import { Button, lazy, Menu, type MenuItem, openDialog } from "../ui/index.js";
import { mayMoveGuests } from "./may.js";

const DrainDialog = lazy(() => import("./drain.js").then((module) => module.DrainDialog), true);
const StartMaintenance = lazy(() => import("./maintenance.js").then((module) => module.StartMaintenance), true);
const EndMaintenance = lazy(() => import("./maintenance.js").then((module) => module.EndMaintenance), true);
const PowerDialog = lazy(() => import("./power.js").then((module) => module.PowerDialog), true);
const RemoveDialog = lazy(() => import("./remove.js").then((module) => module.RemoveDialog), true);

const mayDrain = () => can("/", "Sys.Console") && can("/vms", "VM.Migrate") && nodes.value.length > 1;
const mayMaintain = () => mayMoveGuests() && nodes.value.length > 1;
const drain = (node: string) => void openDialog((close) => <DrainDialog node={node} close={close} />);

/** Why a node cannot be drained now; empty if it can. */
function drainObstacle({ name, state }: NodeResource): string {
  if (state === State.OFFLINE) return "Guests can only be migrated from a node that is online.";
  return readOnly.value || (onlineNodes.value.some((other) => other !== name) ? "" : "No other node is online.");
}

/** Opens the plan of a node's maintenance. */
export const startMaintenance = (node: string): void =>
  openDialog((close) => <StartMaintenance node={node} close={close} />);

/** Asks whether to end a node's maintenance. */
const endMaintenance = (node: string): void => openDialog((close) => <EndMaintenance node={node} close={close} />);

const maintenanceOf = (node: NodeResource) => ({
  label: inMaintenance(node) ? "End maintenance" : "Start maintenance",
  icon: "wrench" as const,
  disabled: readOnly.value,
  run: () => (inMaintenance(node) ? endMaintenance : startMaintenance)(node.name),
});

/** These work without quorum. */
const powerItem = ({ name, state }: NodeResource, reboot: boolean): MenuItem =>
  can(`/nodes/${name}`, "Sys.PowerMgmt") && {
    label: reboot ? "Reboot" : "Shut down",
    icon: reboot ? "restart" : "power",
    disabled: state === State.OFFLINE && "The node is offline.",
    run: () => void openDialog((close) => <PowerDialog node={name} reboot={reboot} close={close} />),
  };

function moreItems(node: NodeResource): MenuItem[] {
  const { name, state } = node;
  return [
    mayDrain() && { label: "Drain", icon: "migrate", disabled: drainObstacle(node), run: () => drain(name) },
    powerItem(node, true),
    powerItem(node, false),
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
  return [mayMaintain() && maintenanceOf(node), ...moreItems(node)];
}

/** The actions in a node's header. */
export function NodeActions({ node }: NodeProps) {
  const more = moreItems(node);
  const { label, icon, disabled, run } = maintenanceOf(node);
  return (
    <>
      {mayMaintain() && (
        <Button icon={icon} disabled={disabled} onClick={run}>
          {label}
        </Button>
      )}
      {more.some(Boolean) && <Menu label="More" items={more} />}
    </>
  );
}
