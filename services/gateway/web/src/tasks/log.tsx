// The live log of one task, with its progress and the button that cancels it.
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";

import { type Task, TaskService } from "../../gen/quorate/task/v1/task_pb.js";
import { client } from "../api/client.js";
import { errorText, isMissing } from "../api/errors.js";
import { follow, now } from "../state/connection.js";
import { can } from "../state/permissions.js";
import { href } from "../state/router.js";
import { lastUser } from "../state/session.js";
import {
  Button,
  bytes,
  Dialog,
  duration,
  ErrorState,
  Loading,
  Meter,
  millis,
  Notice,
  openDialog,
  Status,
  Time,
} from "../ui/index.js";
import { taskProgress, taskStatus, taskTitle } from "./describe.js";
import { parseUpid } from "./guest.js";
import { taskError } from "./start.js";
import { isActive } from "./store.js";

/** The title of the task with a UPID. */
export const upidTitle = (upid: string): string => taskTitle(parseUpid(upid));

/** How long a task took, or has been running. */
export function Elapsed({ task }: { task: Task }) {
  const ms = (isActive(task) ? now.value : millis(task.endTime)) - millis(task.startTime);
  return <>{ms < 1000 ? "< 1 s" : duration(ms)}</>;
}

/** The button that cancels a running task, if the user may do so. */
export function CancelTask({ task }: { task: Task }) {
  const isOwn = task.user.split("!")[0] === lastUser.value;
  if (!isActive(task) || !(isOwn || can(`/nodes/${task.node}`, "Sys.Modify"))) return null;
  return (
    <Button
      small
      disabled={task.cancelRequested && "The task stops at its next safe point."}
      onClick={() => client(TaskService).stopTask({ upid: task.upid })}
    >
      Cancel task
    </Button>
  );
}

/** Follows a task to its end. After a lost connection, it continues with the next line. */
function useTask(upid: string) {
  const [state, setState] = useState<{ task?: Task; text: string; error?: unknown }>({ text: "" });
  useEffect(() => {
    const controller = new AbortController();
    let start = 0;
    setState({ text: "" });
    void follow(
      controller.signal,
      (signal) => client(TaskService).watchTask({ upid, start }, { signal }),
      ({ lines, task }) => {
        start += lines.length;
        setState((old) => ({ task: task ?? old.task, text: old.text + lines.map(({ text }) => `${text}\n`).join("") }));
        if (task && !isActive(task)) controller.abort();
      },
      (error) => {
        setState((old) => ({ ...old, error }));
        if (isMissing(error)) controller.abort();
      },
    );
    return () => controller.abort();
  }, [upid]);
  return state;
}

function download(name: string, text: string): void {
  const url = URL.createObjectURL(new Blob([text], { type: "text/plain" }));
  Object.assign(document.createElement("a"), { href: url, download: name }).click();
  URL.revokeObjectURL(url);
}

/** A task's state and log. The log scrolls along unless the user has scrolled up. */
export function TaskLog({ upid }: { upid: string }) {
  const { task, text, error } = useTask(upid);
  const log = useRef<HTMLPreElement>(null);
  const atEnd = useRef(true);
  useLayoutEffect(() => {
    if (atEnd.current) log.current?.scrollTo({ top: log.current.scrollHeight });
  }, [text]);
  if (!task) return error ? <ErrorState error={error} /> : <Loading />;

  const scrolled = () => {
    if (log.current) atEnd.current = log.current.scrollHeight - log.current.scrollTop - log.current.clientHeight < 24;
  };
  const status = taskStatus(task);
  const progress = taskProgress(task);
  return (
    <div class="task-log">
      <div class="toolbar">
        <Status tone={status.tone}>{status.text}</Status>
        <span class="muted spacer">
          {task.user} on {task.node}, <Time ms={millis(task.startTime)} />, <Elapsed task={task} />
        </span>
        <CancelTask task={task} />
        <Button
          small
          icon="download"
          onClick={() =>
            download(`${[task.type, task.id, task.startTime?.seconds].filter(Boolean).join("-")}.log`, text)
          }
        >
          Download log
        </Button>
      </div>
      {isActive(task) && progress !== undefined && (
        <Meter
          progress
          label="Progress"
          value={progress}
          text={`${bytes(task.doneBytes)} of ${bytes(task.totalBytes)}`}
        />
      )}
      {status.tone === "bad" && <Notice tone="bad">{errorText(taskError(task))}</Notice>}
      {error !== undefined && <ErrorState error={error} />}
      <pre
        ref={log}
        class="code"
        role="log"
        aria-label="Task log"
        aria-live="off"
        {...{ tabIndex: 0 }}
        onScroll={scrolled}
      >
        {text || "No output yet."}
      </pre>
    </div>
  );
}

function TaskDialog({ upid, close }: { upid: string; close: () => void }) {
  const footer = (
    <Button icon="external" href={href.task(upid)} onClick={close}>
      Open as page
    </Button>
  );
  return (
    <Dialog wide title={upidTitle(upid)} close={close} footer={footer}>
      <TaskLog upid={upid} />
    </Dialog>
  );
}

/** Opens a task's log in a dialog. */
export const showTask = (upid: string): void => openDialog((close) => <TaskDialog upid={upid} close={close} />);
