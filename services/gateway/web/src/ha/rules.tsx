// The table of affinity rules, with the conflicts that keep a rule from being in force.
import { Fragment } from "preact";

import { HaService, type Resource, type Rule } from "../../gen/quorate/ha/v1/ha_pb.js";
import { client } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { isOn } from "../api/properties.js";
import { can } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import {
  Button,
  Card,
  type Column,
  confirm,
  Empty,
  GuestLink,
  Loaded,
  type MenuItem,
  openDialog,
  Status,
  Table,
  useQuery,
} from "../ui/index.js";
import { describeNodes } from "./node-fields.js";
import { KINDS, kindOf, RuleDialog } from "./rule-dialog.js";
import { items, setting, vmidOf } from "./settings.js";

/** Guests that a row names. */
const NAMED_MAX = 8;

function Members({ rule }: { rule: Rule }) {
  const sids = items(setting(rule.settings, "resources"));
  return (
    <>
      {sids.slice(0, NAMED_MAX).map((sid, index) => (
        <Fragment key={sid}>
          {index > 0 && ", "}
          {vmidOf(sid) ? <GuestLink vmid={vmidOf(sid)} /> : sid}
        </Fragment>
      ))}
      {sids.length > NAMED_MAX && ` and ${sids.length - NAMED_MAX} more`}
    </>
  );
}

function demand(rule: Rule): string {
  const { type, settings } = rule;
  if (type === "resource-affinity") return KINDS[kindOf(rule)];
  if (type !== "node-affinity") return type;
  return `${isOn(setting(settings, "strict")) ? "Only on" : "Prefer"} ${describeNodes(setting(settings, "nodes"))}`;
}

function RuleState({ rule: { disabled, errors } }: { rule: Rule }) {
  if (disabled) return <Status tone="off">Disabled</Status>;
  if (errors.length === 0) return <Status tone="good">In force</Status>;
  return (
    <>
      <Status tone="bad">Not in force</Status>
      <div class="muted">{errors.map(sentence).join(" ")}</div>
    </>
  );
}

const COLUMNS: Column<Rule>[] = [
  { title: "Name", cell: ({ name }) => name, sort: ({ name }) => name },
  { title: "Rule", cell: demand, sort: demand },
  { title: "Guests", cell: (rule) => <Members rule={rule} />, optional: true },
  { title: "State", cell: (rule) => <RuleState rule={rule} /> },
  { title: "Comment", cell: ({ settings }) => setting(settings, "comment"), optional: true },
];

/** Lists and edits the rules. */
export function Rules({ resources }: { resources: Resource[] }) {
  const ha = client(HaService);
  // Conflicts also depend on the resources, their groups and the number of nodes.
  const query = useQuery((signal) => ha.listRules({}, { signal }), [], {
    watch: ["ha/rules.cfg", "ha/resources.cfg", "ha/groups.cfg", "corosync.conf"],
  });
  const { reload } = query;
  const mayEdit = can("/", "Sys.Console");
  const edit = (rule?: Rule) =>
    void openDialog((close) => <RuleDialog rule={rule} resources={resources} saved={reload} close={close} />);
  const toggle = ({ name, disabled }: Rule) =>
    ha.setRule({ name, settings: [{ key: "disable", value: disabled ? "" : "1" }] }).then(reload);
  const remove = ({ name }: Rule) =>
    void confirm({
      title: `Delete HA rule ${name}?`,
      action: "Delete",
      danger: true,
      run: () => ha.removeRule({ name }).then(reload),
    });
  const disabled = readOnly.value;
  const menu = (rule: Rule): MenuItem[] => [
    { label: "Edit", icon: "edit", disabled, run: () => edit(rule) },
    {
      label: rule.disabled ? "Enable" : "Disable",
      icon: rule.disabled ? "play" : "pause",
      disabled,
      run: () => toggle(rule),
    },
    "-",
    { label: "Delete", icon: "trash", danger: true, disabled, run: () => remove(rule) },
  ];
  const create = mayEdit && (
    <Button
      icon="plus"
      disabled={disabled || (resources.length === 0 && "Rules apply to HA guests. Add one first.")}
      onClick={() => edit()}
    >
      Create rule
    </Button>
  );
  const empty = (
    <Empty title="No rules">A rule ties HA guests to certain nodes, keeps them together, or keeps them apart.</Empty>
  );
  return (
    <Card title="Affinity rules" flush actions={create}>
      <Loaded query={query}>
        {({ rules }) => (
          <Table
            label="HA rules"
            rows={rules}
            rowKey={({ name }) => name}
            columns={COLUMNS}
            empty={empty}
            wrap
            {...(mayEdit ? { menu, onOpen: edit } : {})}
          />
        )}
      </Loaded>
    </Card>
  );
}
