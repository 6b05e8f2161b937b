// The task history of the cluster, a node or a guest.
import { useState } from "preact/hooks";

import { type Task, TaskOutcome, TaskService } from "../../gen/quorate/task/v1/task_pb.js";
import { client } from "../api/client.js";
import { findGuest } from "../state/resources.js";
import { Button, Card, Empty, ErrorState, Filter, Loading, list, Notice, Segmented, useQuery } from "../ui/index.js";
import { taskStatus, taskTitle } from "./describe.js";
import { predates } from "./guest.js";
import { isActive, newestFirst, tasks, tasksLoaded } from "./store.js";
import { TaskTable } from "./table.js";

const PAGE = 500;
const LARGEST_PAGE = 5000;

const VIEWS = [
  { value: "all", label: "All", outcomes: [], test: () => true },
  { value: "running", label: "Running", outcomes: [TaskOutcome.RUNNING], test: isActive },
  {
    value: "problems",
    label: "Problems",
    outcomes: [TaskOutcome.ERROR, TaskOutcome.WARNING],
    test: (task: Task) => !isActive(task) && taskStatus(task).tone !== "good",
  },
];

/** Reads the history once; the live store supplies what happens afterwards. */
export function TaskList({ vmid, node, type, fill }: { vmid?: number; node?: string; type?: string; fill?: boolean }) {
  const [text, setText] = useState("");
  const [viewName, setView] = useState("all");
  const [pageSize, setPageSize] = useState(PAGE);
  const view = VIEWS.find(({ value }) => value === viewName);
  const query = useQuery(
    (signal) =>
      client(TaskService, node).listTasks(
        { allNodes: !node, vmid, type, outcomes: view?.outcomes, pageSize },
        { signal },
      ),
    [vmid, node, type, view, pageSize],
  );

  const isOwn = (task: Task) =>
    (!vmid || task.id === `${vmid}`) && (!node || task.node === node) && (!type || task.type === type);
  // Only the live store knows whether a task still runs.
  const history = (query.data?.tasks ?? []).filter((task) => !isActive(task) || !tasksLoaded.value);
  const merged = new Map([...tasks.value.filter(isOwn), ...history].map((task) => [task.upid, task]));
  const words = text.toLowerCase().split(/\s+/).filter(Boolean);
  const matches = (task: Task) =>
    words.every((word) =>
      `${taskTitle(task)} ${task.type} ${task.node} ${task.user} ${task.exitStatus}`.toLowerCase().includes(word),
    );
  const guest = vmid ? findGuest(vmid) : undefined;
  const rows = [...merged.values()]
    .filter((task) => view?.test(task) && matches(task) && !(guest && predates(task, guest)))
    .sort(newestFirst);

  const missing = query.data?.unreachableNodes.map((other) => other.node) ?? [];
  const isFiltered = words.length > 0 || viewName !== "all";
  const empty = query.loading ? (
    <Loading />
  ) : (
    <Empty icon="list" title={isFiltered ? "No task matches" : "No tasks yet"}>
      {!isFiltered && "Starts, migrations, backups and other long operations appear here with their logs."}
    </Empty>
  );
  return (
    <>
      <div class="toolbar">
        <Filter what="tasks" value={text} onInput={setText} />
        <Segmented label="Outcome" value={viewName} options={VIEWS} onChange={setView} />
        <span class="spacer" />
        {query.data?.nextPageToken && (
          <span class="muted">
            The latest {query.data.tasks.length} of {query.data.total}
          </span>
        )}
        {query.data?.nextPageToken && pageSize < LARGEST_PAGE && (
          <Button onClick={() => setPageSize(LARGEST_PAGE)}>Load more</Button>
        )}
      </div>
      {query.error !== undefined && <ErrorState error={query.error} retry={query.reload} />}
      {missing.length > 0 && <Notice tone="warn">The tasks of {list(missing)} may be incomplete: no response.</Notice>}
      <Card flush>
        <TaskTable label="Tasks" tasks={rows} empty={empty} fill={fill} />
      </Card>
    </>
  );
}
