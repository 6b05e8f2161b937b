// The running and recent tasks of all nodes, fed by one stream.
import { batch, computed, signal } from "@preact/signals";

import { type Task, TaskService, TaskState, type WatchTasksResponse } from "../../gen/quorate/task/v1/task_pb.js";
import { client } from "../api/client.js";
import { follow } from "../state/connection.js";

/** How many finished tasks are kept. */
const RECENT = 200;

/** The running and recent tasks, newest first. */
export const tasks = signal<Task[]>([]);
/** The nodes whose tasks are not known at present. */
export const unreachable = signal<ReadonlySet<string>>(new Set());
/** Whether any node has reported. */
export const tasksLoaded = signal(false);
/** Why the tasks cannot be watched. */
export const tasksError = signal<unknown>(undefined);

/** Whether a task has not ended. */
export const isActive = (task: Task): boolean => task.state === TaskState.RUNNING;
/** The running tasks of the reachable nodes. */
export const activeTasks = computed(() =>
  tasks.value.filter((task) => isActive(task) && !unreachable.value.has(task.node)),
);

/** Orders tasks by their start, newest first. */
export const newestFirst = (a: Task, b: Task): number =>
  Number((b.startTime?.seconds ?? 0n) - (a.startTime?.seconds ?? 0n)) || b.pstart - a.pstart;

function apply(message: WatchTasksResponse): void {
  const replaced = new Set([...message.removedUpids, ...message.tasks.map((task) => task.upid)]);
  const kept = tasks
    .peek()
    .filter((task) => !replaced.has(task.upid) && !(message.snapshot && task.node === message.node));
  const down = new Set(unreachable.peek());
  if (message.unreachable) down.add(message.node);
  else if (message.snapshot) down.delete(message.node);
  batch(() => {
    tasks.value = [...message.tasks, ...kept]
      .sort(newestFirst)
      .filter((task, index) => index < RECENT || isActive(task));
    if (down.size !== unreachable.peek().size) unreachable.value = down;
    tasksLoaded.value = true;
    tasksError.value = undefined;
  });
}

/** Keeps `tasks` current until `stop` aborts. */
export function watchTasks(stop: AbortSignal): void {
  void follow(
    stop,
    (signal) => client(TaskService).watchTasks({ allNodes: true, recent: 30 }, { signal }),
    apply,
    (error) => {
      tasksError.value = error;
    },
  );
}
