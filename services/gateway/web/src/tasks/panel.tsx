// The panel of running and recent tasks at the bottom of every page.
import "./tasks.css";

import { preference } from "../state/preferences.js";
import { href } from "../state/router.js";
import { millis, when } from "../ui/format.js";
import { Icon } from "../ui/icon.js";
import { Badge, Status } from "../ui/parts.js";
import { ErrorState, Loading, lazy } from "../ui/states.js";
import { taskStatus, taskTitle } from "./describe.js";
import { activeTasks, isActive, tasks, tasksError, tasksLoaded } from "./store.js";

const TaskTable = lazy(() => import("./table.js").then((m) => m.TaskTable));
const panel = preference("tasks", ["closed", "open"]);

function Latest() {
  const task = activeTasks.value[0] ?? tasks.value[0];
  if (!task) return null;
  const { tone, text } = taskStatus(task);
  return (
    <a class="task-latest muted" href={href.task(task.upid)}>
      <Status tone={tone}>
        {taskTitle(task)}: {text}
      </Status>
      <span class="wide-only">{when(millis(task.endTime ?? task.startTime))}</span>
    </a>
  );
}

function Recent() {
  if (!tasksLoaded.value) return tasksError.value ? <ErrorState error={tasksError.value} /> : <Loading />;
  const rows = [...tasks.value.filter(isActive), ...tasks.value.filter((task) => !isActive(task))];
  return <TaskTable fill label="Recent tasks" tasks={rows} empty="No tasks yet" />;
}

/** One line with the latest task, which expands to a table. */
export function TaskPanel() {
  const isOpen = panel.value === "open";
  const running = activeTasks.value.length;
  const toggle = () => {
    panel.value = isOpen ? "closed" : "open";
  };
  return (
    <section class={isOpen ? "task-panel open" : "task-panel"} aria-label="Task panel">
      <div class="task-bar">
        <button type="button" aria-expanded={isOpen} onClick={toggle}>
          <Icon name="chevron-down" />
          <strong>Tasks</strong>
          {running > 0 && <Badge tone="busy">{running} running</Badge>}
        </button>
        <span class="spacer">{!isOpen && <Latest />}</span>
        <a href={href.cluster("tasks")}>History</a>
      </div>
      {isOpen && <Recent />}
    </section>
  );
}
