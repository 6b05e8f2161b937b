// What is wrong, and what to do about it: `pvecm doctor` for all nodes.
import { useEffect } from "preact/hooks";

import { examine, findings } from "./live.js";
import { Act, Empty, Panel, State } from "./parts.js";

/** The view. */
export function Health() {
  useEffect(() => void examine().catch(() => {}), []);
  const found = findings.value;
  return (
    <Panel title="Health" aside={<Act run={examine}>Check again</Act>}>
      {!found && <Empty>Checking all nodes …</Empty>}
      {found?.length === 0 && (
        <p class="empty">
          <State tone="good">No problems found: all nodes respond and agree on configuration, versions and time.</State>
        </p>
      )}
      <ul class="findings">
        {found?.map((finding) => (
          <li key={finding.id + finding.node + finding.reason}>
            <State tone="warn">
              <strong>{finding.node || "All nodes"}</strong>
            </State>
            <p>{finding.reason}</p>
            <p class="faint">{finding.wayOut}</p>
            <code class="faint">{finding.id}</code>
          </li>
        ))}
      </ul>
    </Panel>
  );
}
