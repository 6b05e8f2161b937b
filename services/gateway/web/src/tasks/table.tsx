// A table of tasks, each of which opens its log.
import type { ComponentChildren } from "preact";

import type { Task } from "../../gen/quorate/task/v1/task_pb.js";
import { sentence } from "../api/errors.js";
import { href } from "../state/router.js";
import { type Column, millis, Status, Table, Time } from "../ui/index.js";
import { taskStatus, taskTitle } from "./describe.js";
import { CancelTask, Elapsed, showTask } from "./log.js";
import { isActive } from "./store.js";

function Title({ task }: { task: Task }) {
  const open = (event: MouseEvent) => {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    showTask(task.upid);
  };
  return (
    <>
      <a href={href.task(task.upid)} onClick={open}>
        {taskTitle(task)}
      </a>
      {taskStatus(task).tone === "bad" && <span class="muted task-cause">{sentence(task.exitStatus)}</span>}
    </>
  );
}

const COLUMNS: Column<Task>[] = [
  { title: "State", width: 128, cell: (task) => <Status tone={taskStatus(task).tone}>{taskStatus(task).text}</Status> },
  { title: "Task", cell: (task) => <Title task={task} /> },
  { title: "Node", width: 90, optional: true, cell: (task) => task.node },
  { title: "User", width: 130, optional: true, cell: (task) => task.user },
  { title: "Started", width: 156, optional: true, cell: (task) => <Time ms={millis(task.startTime)} /> },
  { title: "Duration", width: 96, align: "right", optional: true, cell: (task) => <Elapsed task={task} /> },
];
const CANCEL: Column<Task> = {
  title: "Cancel",
  hideTitle: true,
  width: 128,
  align: "right",
  optional: true,
  cell: (task) => <CancelTask task={task} />,
};

/** Tasks in the given order. */
export function TaskTable(props: { label: string; tasks: Task[]; empty: ComponentChildren; fill?: boolean }) {
  return (
    <Table
      {...props}
      rows={props.tasks}
      rowKey={(task) => task.upid}
      columns={[...COLUMNS, props.tasks.some(isActive) && CANCEL]}
      onOpen={(task) => showTask(task.upid)}
    />
  );
}
