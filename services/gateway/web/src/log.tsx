// The cluster log: what happened on all nodes, newest first.
import { useState } from "preact/hooks";

import { millis, when } from "./format.js";
import { log } from "./live.js";
import { Empty, Filter, Panel, State, type Tone } from "./parts.js";

/** Syslog's priorities as people grade them. */
function tone(priority: number): Tone {
  return priority <= 3 ? "bad" : priority === 4 ? "warn" : "off";
}

/** The view. */
export function Log() {
  const [filter, setFilter] = useState("");
  const words = filter.toLowerCase().split(/\s+/);
  const shown = log.value.filter(({ node, user, tag, message }) => {
    const text = `${node} ${user} ${tag} ${message}`.toLowerCase();
    return words.every((word) => text.includes(word));
  });
  return (
    <Panel title="Cluster log" aside={<Filter value={filter} set={setFilter} what="entries" />}>
      {shown.length === 0 && <Empty>{log.value.length ? `No entries match "${filter}".` : "The cluster log is empty."}</Empty>}
      {shown.length > 0 && (
        <div class="scroll">
          <table class="log">
            <thead>
              <tr>
                <th>Time</th>
                <th>Node</th>
                <th>User</th>
                <th>Program</th>
                <th>Message</th>
              </tr>
            </thead>
            <tbody>
              {shown.map((entry, index) => (
                <tr key={index}>
                  <td>
                    <time dateTime={new Date(millis(entry.time)).toISOString()}>{when(millis(entry.time))}</time>
                  </td>
                  <td>{entry.node}</td>
                  <td>{entry.user}</td>
                  <td class="faint">{entry.tag}</td>
                  <td>{entry.priority <= 4 ? <State tone={tone(entry.priority)}>{entry.message}</State> : entry.message}</td>
                </tr>
              ))}
            </tbody>
          </table>
        </div>
      )}
    </Panel>
  );
}
