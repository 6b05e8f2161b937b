// Settings and states of HA resources, groups and rules.
import type { Service, Setting } from "../../gen/quorate/ha/v1/ha_pb.js";
import type { Tone } from "../ui/index.js";

/** The value of a setting; "" if it is not set. */
export const setting = (settings: Setting[] | undefined, key: string) =>
  settings?.find((one) => one.key === key)?.value ?? "";

/** The VMID in a resource ID. */
export const vmidOf = (sid: string) => Number(sid.replace(/^\w+:/, ""));

/** The resource ID of a guest. */
export const sidOf = ({ type, vmid }: { type: string; vmid: number }) => `${type === "lxc" ? "ct" : "vm"}:${vmid}`;

/** The items of a list in a setting. */
export const items = (text: string) => text.split(/[\s,;]+/).filter(Boolean);

/** The settings that differ, so that a save keeps what someone else changed meanwhile. */
export function changes(before: Record<string, string>, after: Record<string, string>) {
  return Object.entries(after)
    .filter(([key, value]) => value !== before[key])
    .map(([key, value]) => ({ key, value }));
}

/** The nodes of a group or rule with their priorities, the preferred ones first. */
export function groupNodes(text: string): [node: string, priority: number][] {
  const parse = (item: string): [string, number] => [item.split(":")[0] ?? "", Number(item.split(":")[1]) || 0];
  return items(text)
    .map(parse)
    .sort((a, b) => b[1] - a[1]);
}

const STATES: Record<string, [Tone, string]> = {
  started: ["good", "Started"],
  stopped: ["off", "Stopped"],
  disabled: ["off", "Disabled"],
  ignored: ["off", "Ignored"],
  queued: ["busy", "Queued"],
  request_stop: ["busy", "Stopping"],
  migrate: ["busy", "Migrating"],
  relocate: ["busy", "Relocating"],
  freeze: ["warn", "Waiting for its node"],
  fence: ["warn", "Fencing its node"],
  recovery: ["warn", "Looking for a node"],
  error: ["bad", "Error"],
  active: ["good", "Active"],
  idle: ["off", "Idle"],
  "maintenance mode": ["warn", "Maintenance"],
  restarting: ["busy", "Restarting"],
  "shutting down": ["busy", "Shutting down"],
  "old timestamp - dead?": ["bad", "Not responding"],
  fenced: ["bad", "Fenced"],
};

/** The tone and the text of a resource's or an agent's state. */
export const describeState = (state: string): [Tone, string] => STATES[state] ?? ["warn", state];

/** The tone and the text of a resource's state. Without quorum, the manager's last word outlives the resource's node. */
export const describeService = ({ state, node }: Pick<Service, "state" | "node">, online: string[]): [Tone, string] =>
  state === "started" && !online.includes(node) ? ["warn", "Unknown: its node does not report"] : describeState(state);
