// The guest that a task is about. A VMID is reused, so an old task may be about an earlier guest.
import { timestampFromMs } from "@bufbuild/protobuf/wkt";

import type { Task } from "../../gen/quorate/task/v1/task_pb.js";
import type { GuestResource } from "../../gen/quorate/usage/v1/usage_pb.js";
import { findGuest } from "../state/resources.js";
import { millis } from "../ui/format.js";

/** What identifies the guest of a task. */
export type TaskObject = Pick<Task, "id" | "endTime">;

/** The task in `UPID:NODE:PID:PSTART:STARTTIME:TYPE:ID:USER:`. Its start stands in for its end, which a UPID lacks. */
export function parseUpid(upid: string): TaskObject & Pick<Task, "type"> {
  const [start = "", type = "Task", id = ""] = upid.split(":").slice(4);
  return { type, id, endTime: timestampFromMs((Number.parseInt(start.slice(0, 9), 16) || 0) * 1000) };
}

/** Whether a task ended before a guest was created. Its end is in whole seconds. */
export const predates = ({ endTime }: TaskObject, { incarnation = 0n }: Pick<GuestResource, "incarnation">): boolean =>
  endTime !== undefined && millis(endTime) + 1000 <= incarnation;

/** The guest of a task, if it still exists. */
export function guestOfTask(task: TaskObject): GuestResource | undefined {
  const guest = findGuest(Number(task.id));
  return guest && !predates(task, guest) ? guest : undefined;
}
