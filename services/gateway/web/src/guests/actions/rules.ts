// Why an action is not possible for a guest right now. Each function returns "" if it is.
import type { Task } from "../../../gen/quorate/task/v1/task_pb.js";
import { GuestType } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { type GuestResource, GuestResource_State as State } from "../../../gen/quorate/usage/v1/usage_pb.js";
import type { ErrorTexts } from "../../api/errors.js";
import { readOnly } from "../../state/quorum.js";
import { guestKind, guestLabel, isContainer, isRunning, onlineNodes } from "../../state/resources.js";

/** A guest in a title, such as "VM 100 (web)". */
export const titleOf = (guest: GuestResource) =>
  `${guestKind(guest) === "VM" ? "VM" : guestKind(guest).toLowerCase()} ${guestLabel(guest)}`;

/** The VMID and type of a request. */
export const idOf = (guest: GuestResource) => ({
  vmid: guest.vmid,
  type: isContainer(guest) ? GuestType.CONTAINER : GuestType.VIRTUAL_MACHINE,
});

/** The guest's node cannot serve requests. */
export const unreachable = (guest: GuestResource) =>
  guest.state === State.UNSPECIFIED ? `Node ${guest.node} is offline or does not report.` : "";

/** The guest is unreachable or locked. */
export const busy = (guest: GuestResource) =>
  unreachable(guest) || (guest.lock ? `The guest is locked (${guest.lock}).` : "");

/** The guest's configuration cannot be changed. */
export const unchangeable = (guest: GuestResource) => readOnly.value || busy(guest);

/** The guest cannot be migrated anywhere. */
export const immobile = (guest: GuestResource) =>
  unchangeable(guest) || (onlineNodes.value.some((node) => node !== guest.node) ? "" : "No other node is online.");

/** The guest cannot become a template. */
export function notConvertible(guest: GuestResource): string {
  return (
    unchangeable(guest) ||
    (guest.haState ? "Remove the guest from HA first." : isRunning(guest) ? "Shut the guest down first." : "")
  );
}

/** The running task that migrates a guest. */
export function migrationOf(guest: GuestResource, tasks: Task[]): Task | undefined {
  return tasks.find(
    ({ type, id, endTime }) => !endTime && id === String(guest.vmid) && (type === "qmigrate" || type === "vzmigrate"),
  );
}

/** Texts for the errors that most guest actions share. */
export const GUEST_ERRORS: ErrorTexts = {
  GUEST_LOCKED: ({ metadata }) =>
    `The guest is locked (${metadata.lock ?? "by another task"}). Try again when that task has finished.`,
  GUEST_PROTECTED: "The guest is protected. Turn protection off in its options first.",
  HA_MANAGED: "This is not possible while HA manages the guest. Remove it from HA first.",
  SHUTDOWN_TIMEOUT: "The guest did not shut down in time and is still running. Stop powers it off.",
};
