// The rules of a file or of a security group.
import type { ComponentChildren } from "preact";

import { readOnly } from "../state/quorum.js";
import { Badge, Button, type Column, type MenuItem, Status, Table, openDialog } from "../ui/index.js";
import { type Entry, type SectionId, entriesOf, moveEntry, updateEntry } from "./file.js";
import { Remarks, deleteItem } from "./parts.js";
import { RuleDialog } from "./rule-dialog.js";
import type { Firewall } from "./store.js";

interface Row {
  entry: Entry;
  at: number;
  /** Stays the same when the rule is moved or toggled, so that its buttons keep the focus. */
  key: string;
}

/** Opens the dialog for a rule, or for a new one. */
export function editRule(firewall: Firewall, section: SectionId, entry?: Entry): void {
  openDialog((close) => <RuleDialog firewall={firewall} section={section} entry={entry} close={close} />);
}

function summary({ entry }: Row): ComponentChildren {
  const rule = entry.fields;
  if (!rule.type) return <code>{entry.text}</code>;
  const { type, action, macro, proto, dport, sport, iface, log } = rule;
  const service = [macro, proto, dport && `port ${dport}`, sport && `from port ${sport}`, rule["icmp-type"]]
    .filter(Boolean)
    .join(" ");
  return (
    <span class="firewall-rule">
      <span class="muted">{type}</span>
      {type === "group" ? <Badge>{action}</Badge> : <Badge tone={action === "ACCEPT" ? "good" : "bad"}>{action}</Badge>}
      {type !== "group" && <span>{service || "all traffic"}</span>}
      {rule.source && (
        <span>
          from <code>{rule.source}</code>
        </span>
      )}
      {rule.dest && (
        <span>
          to <code>{rule.dest}</code>
        </span>
      )}
      {iface && (
        <span>
          on <code>{iface}</code>
        </span>
      )}
      {log && log !== "nolog" && <span class="muted">log {log}</span>}
    </span>
  );
}

/** The rules of a section, in the order in which they apply. */
export function RuleTable({
  firewall,
  section,
  label,
  empty,
}: {
  firewall: Firewall;
  section: SectionId;
  label: string;
  empty: ComponentChildren;
}) {
  const entries = entriesOf(firewall.file, section);
  const seen = new Map<string, number>();
  const rows = entries.map((entry, at): Row => {
    const text = entry.text.replace(/^\|/, "");
    seen.set(text, (seen.get(text) ?? 0) + 1);
    return {
      entry,
      at,
      key: seen.get(text) === 1 ? text : `${text} #${seen.get(text)}`,
    };
  });
  const move = ({ entry, at }: Row, to: number) => {
    const target = entries[to];
    return {
      disabled: readOnly.value || !target || to === at,
      run: () => target && firewall.save(moveEntry(entry, to)),
    };
  };
  const toggle = ({ entry, at }: Row) => {
    const isOn = !entry.text.startsWith("|");
    const status = <Status tone={isOn ? "good" : "off"}>{isOn ? "On" : "Off"}</Status>;
    if (!firewall.mayEdit || !entry.fields.type) return status;
    return (
      <Button
        small
        disabled={readOnly.value}
        onClick={() => firewall.save(updateEntry(entry, { enable: isOn ? "0" : "1" }))}
      >
        {status}
        <span class="sr-only">{`: ${isOn ? "disable" : "enable"} rule ${at + 1}`}</span>
      </Button>
    );
  };
  const arrow = (row: Row, way: "up" | "down") => {
    const { disabled, run } = move(row, row.at + (way === "up" ? -1 : 1));
    return (
      <span class={`firewall-${way}`}>
        <Button
          small
          kind="ghost"
          icon="chevron-down"
          label={`Move rule ${row.at + 1} ${way}`}
          disabled={disabled}
          onClick={run}
        />
      </span>
    );
  };
  const columns: Column<Row>[] = [
    { title: "No.", cell: ({ at }) => at + 1, width: 56, optional: true },
    { title: "State", cell: toggle, width: 90 },
    {
      title: "Rule",
      cell: (row) => (
        <>
          {summary(row)}
          <Remarks firewall={firewall} entry={row.entry} />
        </>
      ),
    },
  ];
  if (firewall.mayEdit)
    columns.push({
      title: "Order",
      hideTitle: true,
      cell: (row) => (
        <span class="nowrap">
          {arrow(row, "up")}
          {arrow(row, "down")}
        </span>
      ),
      width: 90,
      optional: true,
    });
  const menu = (row: Row): MenuItem[] => [
    { label: "Edit", icon: "edit", disabled: readOnly.value, run: () => editRule(firewall, section, row.entry) },
    { label: "Move up", ...move(row, row.at - 1) },
    { label: "Move down", ...move(row, row.at + 1) },
    { label: "Move to the top", ...move(row, 0) },
    { label: "Move to the bottom", ...move(row, rows.length - 1) },
    "-",
    deleteItem(firewall, row.entry, "rule"),
  ];
  const editing = firewall.mayEdit ? { menu, onOpen: (row: Row) => editRule(firewall, section, row.entry) } : {};
  return (
    <Table label={label} rows={rows} rowKey={({ key }) => key} columns={columns} empty={empty} wrap {...editing} />
  );
}
