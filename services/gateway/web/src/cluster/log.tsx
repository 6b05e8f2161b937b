// The cluster log: the events of all nodes, newest first.
import "./cluster.css";

import { useState } from "preact/hooks";

import { type LogEntry, StatusService } from "../../gen/quorate/config/v1/status_pb.js";
import { client } from "../api/client.js";
import { href } from "../state/router.js";
import { upidTitle } from "../tasks/log.js";
import {
  Card,
  type Column,
  Empty,
  Filter,
  Loaded,
  millis,
  Segmented,
  Status,
  Table,
  useQuery,
  when,
} from "../ui/index.js";

/** Syslog's priority of a warning; lower ones are errors. */
const WARNING = 4;

const TASK = /^(starting|end) task (UPID:\S+:)(?: (.*))?$/s;

/** The text of an entry. A task's UPID becomes a link with its title. */
function Message({ text }: { text: string }) {
  const [, verb, upid, outcome] = TASK.exec(text) ?? [];
  if (!upid) return <span class="cluster-message">{text}</span>;
  return (
    <span class="cluster-message">
      <a href={href.task(upid)}>{upidTitle(upid)}</a>: {verb === "end" ? outcome : "started"}
    </span>
  );
}

const COLUMNS: Column<LogEntry>[] = [
  { title: "Time", width: 100, cell: ({ time }) => <span class="nowrap">{when(millis(time))}</span> },
  { title: "Node", width: 100, optional: true, cell: ({ node }) => node },
  { title: "User", width: 150, optional: true, cell: ({ user }) => user },
  { title: "Program", width: 120, optional: true, cell: ({ tag }) => <span class="muted">{tag}</span> },
  {
    title: "Message",
    cell: ({ priority, message }) =>
      priority > WARNING ? (
        <Message text={message} />
      ) : (
        <Status tone={priority < WARNING ? "bad" : "warn"}>
          <Message text={message} />
        </Status>
      ),
  },
];

const useLog = (max: number) =>
  useQuery((signal) => client(StatusService).readLog({ max }, { signal }), [], { every: 3000 });
const keyOf = ({ node, pid, uid, time }: LogEntry) => `${node} ${pid} ${uid} ${time?.seconds}`;

function Entries({ entries, empty }: { entries: LogEntry[]; empty: string }) {
  return (
    <Table
      label="Cluster log"
      rows={entries}
      rowKey={keyOf}
      columns={COLUMNS}
      wrap
      empty={<Empty title={empty} icon="list" />}
    />
  );
}

/** The latest entries, for the overview. */
export function RecentLog() {
  return (
    <Card title="Recent events" flush actions={<a href={href.cluster("log")}>Cluster log</a>}>
      <Loaded query={useLog(40)}>
        {({ entries }) => (
          <Entries
            entries={entries.filter(({ message }) => !message.startsWith("starting task ")).slice(0, 6)}
            empty="No events yet"
          />
        )}
      </Loaded>
    </Card>
  );
}

/** The view. */
export function ClusterLog() {
  const query = useLog(500);
  const [filter, setFilter] = useState("");
  const [level, setLevel] = useState("all");
  const words = filter.toLowerCase().split(/\s+/);
  const matches = ({ node, user, tag, message, priority }: LogEntry) => {
    const upid = TASK.exec(message)?.[2];
    const text = `${node} ${user} ${tag} ${message} ${upid ? upidTitle(upid) : ""}`.toLowerCase();
    return (level === "all" || priority <= WARNING) && words.every((word) => text.includes(word));
  };
  const levels = [
    { value: "all", label: "All" },
    { value: "problems", label: "Warnings and errors" },
  ];
  return (
    <div class="stack">
      <div class="toolbar">
        <Filter what="log entries" value={filter} onInput={setFilter} />
        <Segmented label="Severity" value={level} options={levels} onChange={setLevel} />
      </div>
      <Card flush>
        <Loaded query={query}>
          {({ entries }) => (
            <Entries entries={entries.filter(matches)} empty={entries.length ? "No entries match" : "No events yet"} />
          )}
        </Loaded>
      </Card>
    </div>
  );
}
