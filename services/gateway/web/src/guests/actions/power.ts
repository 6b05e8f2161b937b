// The power actions. Requests for an HA guest are handed to HA.
import type { CallOptions } from "@connectrpc/connect";

import { GuestService } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { type GuestResource, GuestResource_State as State } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { guestClient } from "../../api/client.js";
import { readOnly } from "../../state/quorum.js";
import { isManaged, isRunning } from "../../state/resources.js";
import { startTask } from "../../tasks/start.js";
import { type IconName, confirm } from "../../ui/index.js";
import { GUEST_ERRORS, busy, idOf, titleOf } from "./rules.js";

/** A power action. */
export interface Power {
  label: string;
  icon: IconName;
  /** Why the guest's state rules it out; "" if it does not. */
  obstacle: (guest: GuestResource) => string;
  call: (guest: GuestResource, options: CallOptions) => Promise<unknown>;
  /** Text of the confirmation; without one, the action starts at once. */
  warning?: string;
  danger?: boolean;
  /** What it means for an HA guest. */
  underHa?: string;
}

const api = (guest: GuestResource) => guestClient(GuestService, guest);
const notRunning = (guest: GuestResource) => busy(guest) || (isRunning(guest) ? "" : "The guest is not running.");
const notExecuting = (guest: GuestResource) =>
  notRunning(guest) || (guest.state === State.PAUSED ? "The guest is paused." : "");
const STAYS_OFF = "HA keeps it stopped until you start it again.";

/** All power actions. */
export const POWER = {
  start: {
    label: "Start",
    icon: "play",
    obstacle: (guest) =>
      readOnly.value ||
      busy(guest) ||
      (guest.template ? "A template cannot be started." : isRunning(guest) ? "The guest is already running." : ""),
    call: (guest, options) => api(guest).start({ ...idOf(guest), handToHa: true }, options),
  },
  shutdown: {
    label: "Shut down",
    icon: "power",
    obstacle: notExecuting,
    call: (guest, options) => api(guest).shutdown({ ...idOf(guest), handToHa: true, timeoutMs: 180_000n }, options),
    warning: "The guest's operating system is asked to shut down, and has three minutes to do so.",
    underHa: STAYS_OFF,
  },
  reboot: {
    label: "Reboot",
    icon: "restart",
    obstacle: (guest) => readOnly.value || notExecuting(guest),
    call: (guest, options) => api(guest).reboot({ ...idOf(guest), timeoutMs: 180_000n }, options),
    warning: "The guest shuts down and starts again, which applies its pending changes.",
  },
  stop: {
    label: "Stop",
    icon: "stop",
    obstacle: notRunning,
    call: (guest, options) => api(guest).stop({ ...idOf(guest), handToHa: true }, options),
    warning: "The guest is powered off without a shutdown. Data that it has not written to disk is lost.",
    danger: true,
    underHa: STAYS_OFF,
  },
  reset: {
    label: "Reset",
    icon: "refresh",
    obstacle: notRunning,
    call: (guest, options) => api(guest).reset({ vmid: guest.vmid }, options),
    warning: "The VM restarts without a shutdown. Data that it has not written to disk is lost.",
    danger: true,
  },
  pause: {
    label: "Pause",
    icon: "pause",
    obstacle: notExecuting,
    call: (guest, options) => api(guest).suspendGuest({ vmid: guest.vmid }, options),
    warning: "The VM's CPUs stop until you resume it. It keeps its memory.",
  },
  resume: {
    label: "Resume",
    icon: "play",
    obstacle: busy,
    call: (guest, options) => api(guest).resumeGuest({ vmid: guest.vmid }, options),
  },
} satisfies Record<string, Power>;

/** Starts a power action as a task, after a confirmation if it interrupts the guest. */
export function runPower(power: Power, guest: GuestResource): unknown {
  const title = `${power.label} ${titleOf(guest)}`;
  const run = () => startTask(title, (options) => power.call(guest, options), { errors: GUEST_ERRORS });
  if (!power.warning) return run();
  const body = [power.warning, isManaged(guest) && power.underHa].filter(Boolean).join(" ");
  return void confirm({
    title: `${title}?`,
    body,
    action: power.label,
    danger: power.danger,
    errors: GUEST_ERRORS,
    run,
  });
}
