// Parts that the tables of a firewall file share.
import type { ComponentChildren } from "preact";

import { readOnly } from "../state/quorum.js";
import { Button, type MenuItem, Status, confirm } from "../ui/index.js";
import { type Entry, removeEntry } from "./file.js";
import type { Firewall } from "./store.js";

/** The log levels, after the one that logs nothing. */
export const LOG_LEVELS = ["nolog", "emerg", "alert", "crit", "err", "warning", "notice", "info", "debug"];

/** The validation error for the name of an alias, IP set or security group; `false` if it is valid. */
export const nameProblem = (name: string) =>
  !/^[a-z][\w-]{0,63}$/i.test(name) && "Start with a letter, and use up to 64 letters, digits, '-' and '_'.";

/** The comment of an entry, and what filterd says about its line. */
export function Remarks({ firewall, entry }: { firewall: Firewall; entry: Entry }) {
  const problems = firewall.file.problems.filter(({ line }) => line === entry.line);
  return (
    <div class="firewall-remarks">
      {entry.fields.comment && <span class="muted">{entry.fields.comment}</span>}
      {problems.map(({ text, warning }) => (
        <Status key={text} tone={warning ? "warn" : "bad"}>
          {warning ? text : `Rejected: ${text}`}
        </Status>
      ))}
    </div>
  );
}

/** The button that adds to a table, if the user may. */
export function AddButton({
  firewall,
  open,
  primary,
  children,
}: {
  firewall: Firewall;
  open: () => unknown;
  primary?: boolean;
  children: ComponentChildren;
}) {
  if (!firewall.mayEdit) return null;
  return (
    <Button kind={primary ? "primary" : undefined} icon="plus" disabled={readOnly.value} onClick={() => void open()}>
      {children}
    </Button>
  );
}

/** The menu item that deletes an entry. */
export function deleteItem(firewall: Firewall, entry: Entry, what: string): MenuItem {
  const body = <pre class="code">{entry.text}</pre>;
  const run = () =>
    void confirm({
      title: `Delete this ${what}?`,
      body,
      action: "Delete",
      danger: true,
      run: () => firewall.save(removeEntry(entry)),
    });
  return { label: "Delete", icon: "trash", danger: true, disabled: readOnly.value, run };
}
