// Starts long operations as tasks, and reports how they end.
import type { CallOptions } from "@connectrpc/connect";

import { type Task, TaskService, TaskState } from "../../gen/quorate/task/v1/task_pb.js";
import { client } from "../api/client.js";
import { type ErrorTexts, errorText, failure, isMissing, ReasonError } from "../api/errors.js";
import { href } from "../state/router.js";
import { session } from "../state/session.js";
import { count } from "../ui/format.js";
import { toast } from "../ui/toast.js";
import { isActive, tasks } from "./store.js";

type Call = (options: CallOptions) => Promise<unknown> | AsyncIterable<unknown>;

interface Options {
  errors?: ErrorTexts;
  /** Report only failures. */
  quiet?: boolean;
}

/** A task that is under way. */
export interface Started {
  /** Empty if the call was no task, and has finished. */
  upid: string;
  /** Whether it succeeded. Never rejects. */
  done: Promise<boolean>;
}

/** How often a task is looked up, in case the stream of all tasks has missed its end. */
const LOOKUP = 10_000;

async function launch(call: Call): Promise<string> {
  let upid = "";
  const result = call({
    headers: { "quorate-task": "async" },
    onHeader: (headers) => {
      upid = headers.get("quorate-task-id") ?? "";
    },
  });
  if (Symbol.asyncIterator in result) for await (const _ of result);
  else await result;
  return upid;
}

/** The failure of a finished task, as an error. */
export const taskError = (task: Task): ReasonError =>
  new ReasonError(task.exitStatus, task.errorReason, task.errorCode);

/** Waits for the end of a task, across lost connections, and throws its failure. */
async function ending(upid: string): Promise<Task> {
  const ends: (() => void)[] = [];
  const task = await new Promise<Task>((resolve, reject) => {
    const check = (found: Task | undefined) => found && !isActive(found) && resolve(found);
    const lookUp = () =>
      client(TaskService)
        .getTask({ upid }, { timeoutMs: LOOKUP })
        .then(
          (response) => check(response.task),
          (error) => isMissing(error) && reject(error),
        );
    const timer = setInterval(() => session.peek() && lookUp(), LOOKUP);
    ends.push(
      () => clearInterval(timer),
      tasks.subscribe((all) => check(all.find((other) => other.upid === upid))),
    );
  }).finally(() => {
    for (const end of ends) end();
  });
  if (task.state === TaskState.FAILED) throw taskError(task);
  return task;
}

/** Reports the outcome of a task in a toast. */
export function followTask(title: string, upid: string, { errors, quiet }: Options = {}): Started {
  const link = upid ? { label: "Show log", href: href.task(upid) } : undefined;
  const report = async () => {
    try {
      const warnings = upid ? (await ending(upid)).warnings : 0;
      if (warnings) toast(`${title}: finished with ${count(warnings, "warning")}.`, "warn", link);
      else if (!quiet) toast(`${title}: done.`);
      return true;
    } catch (error) {
      if (error instanceof ReasonError && /CANCELLED$/.test(error.reason)) toast(`${title}: cancelled.`, "off", link);
      else toast(`${title} failed. ${errorText(error, errors)}`, "bad", link);
      return false;
    }
  };
  return { upid, done: report() };
}

/** Starts a call as a task. Throws an immediate rejection; the later outcome is reported in a toast. */
export async function startTask(title: string, call: Call, options: Options = {}): Promise<Started> {
  try {
    return followTask(title, await launch(call), options);
  } catch (error) {
    throw worded(error, options.errors);
  }
}

/** Starts a call as a task, waits for its end, and throws its failure. Only warnings are reported in a toast. */
export async function runTask(title: string, call: Call, options: Options = {}): Promise<void> {
  try {
    const upid = await launch(call);
    const warnings = upid ? (await ending(upid)).warnings : 0;
    if (warnings)
      toast(`${title}: finished with ${count(warnings, "warning")}.`, "warn", {
        label: "Show log",
        href: href.task(upid),
      });
  } catch (error) {
    throw worded(error, options.errors);
  }
}

/** The error with the caller's text for its reason, if there is one. */
function worded(error: unknown, texts: ErrorTexts | undefined): unknown {
  const { reason, code } = failure(error);
  return texts?.[reason] ? new ReasonError(errorText(error, texts), reason, code) : error;
}
