// Creating and editing an affinity rule.
import { useState } from "preact/hooks";

import { HaService, type Resource, type Rule } from "../../gen/quorate/ha/v1/ha_pb.js";
import { client } from "../api/client.js";
import { existing, rebased } from "../api/edits.js";
import { sentence } from "../api/errors.js";
import { isOn } from "../api/properties.js";
import { findGuest, guestLabel } from "../state/resources.js";
import {
  CheckField,
  ChecksField,
  Filter,
  FormDialog,
  type FormState,
  Notice,
  SelectField,
  TextField,
  useForm,
} from "../ui/index.js";
import { NodeFields, nodeValues, printNodes } from "./node-fields.js";
import { changes, items, setting, vmidOf } from "./settings.js";

/** What a rule can ask for: a node affinity, or a resource affinity of either sign. */
export const KINDS = {
  nodes: "Prefer certain nodes",
  positive: "Keep together",
  negative: "Keep apart",
};
type Kind = keyof typeof KINDS;

/** The kind of a stored rule. */
export const kindOf = ({ type, settings }: Rule): Kind =>
  type === "node-affinity" ? "nodes" : setting(settings, "affinity") === "negative" ? "negative" : "positive";

const HINTS: Record<Kind, string> = {
  nodes: "Node affinity: the guests run on the preferred nodes while one of them is available.",
  positive: "Resource affinity: the guests run on one node, and move together.",
  negative: "Resource affinity: each guest runs on a different node. One without a node of its own stays off.",
};

/** Past this many resources, the form has a filter; it lists at most `LISTED_MAX` that are not selected. */
const FILTER_FROM = 12;
const LISTED_MAX = 200;

function GuestChecks<V extends { guests: string[] }>({ form, sids }: { form: FormState<V>; sids: string[] }) {
  const [filter, setFilter] = useState("");
  const chosen = new Set(form.values.guests);
  const all = [...new Set([...sids, ...chosen])].map((value) => {
    const guest = findGuest(vmidOf(value));
    return { value, label: guest ? guestLabel(guest) : value };
  });
  const matching = all.filter(({ label }) => label.toLowerCase().includes(filter.toLowerCase()));
  const listed = new Set(matching.slice(0, LISTED_MAX));
  return (
    <>
      {all.length > FILTER_FROM && <Filter what="guests" value={filter} onInput={setFilter} />}
      <ChecksField
        form={form}
        name="guests"
        label="Guests"
        options={all.filter((option) => listed.has(option) || chosen.has(option.value))}
        hint={matching.length > LISTED_MAX ? "Use the filter to find the others." : "Only HA guests can be added."}
      />
    </>
  );
}

interface Props {
  rule?: Rule;
  resources: Resource[];
  saved: () => void;
  close: () => void;
}

/** The stored settings of a rule, and the values of its form. */
function read(rule: Rule | undefined, sids: string[]) {
  const stored = Object.fromEntries(
    ["resources", "nodes", "strict", "affinity", "comment"].map((key) => [key, setting(rule?.settings, key)]),
  );
  stored.disable = rule?.disabled ? "1" : "";
  const sidByVmid = new Map(sids.map((sid) => [vmidOf(sid), sid]));
  const base = {
    name: rule?.name ?? "",
    kind: rule ? kindOf(rule) : "nodes",
    guests: items(stored.resources ?? "").map((item) => sidByVmid.get(vmidOf(item)) ?? item),
    strict: isOn(stored.strict),
    enabled: !rule?.disabled,
    comment: stored.comment ?? "",
  };
  return { stored, values: Object.assign(base, nodeValues(stored.nodes ?? "")) };
}

/** The form. A stored rule keeps its type. */
export function RuleDialog({ rule, resources, saved, close }: Props) {
  const sids = resources.map(({ sid }) => sid);
  const initial = read(rule, sids).values;
  const form = useForm({
    initial,
    validate: ({ name, kind, guests, nodes }) => ({
      name: !rule && !/^[a-z][\w-]+$/i.test(name) && "Use two or more letters, digits, '-' or '_', a letter first.",
      guests:
        kind === "nodes"
          ? !guests.length && "Select at least one guest."
          : guests.length < 2 && "Select at least two guests.",
      nodes: kind === "nodes" && !nodes.length && "Select at least one node.",
    }),
    errors: { HA_RULE_EXISTS: "A rule with this name already exists." },
    fields: { HA_RULE_EXISTS: "name", HA_RESOURCE_UNKNOWN: "guests", NODE_UNKNOWN: "nodes" },
    submit: async (edited) => {
      const listed = rule && (await client(HaService).listRules({}));
      const current = read(listed && existing(listed.rules.find(({ name }) => name === edited.name)), sids);
      const values = rebased(initial, edited, current.values);
      const { name, kind } = values;
      const settings = changes(current.stored, {
        resources: values.guests.join(","),
        ...(kind === "nodes" ? { nodes: printNodes(values), strict: values.strict ? "1" : "" } : { affinity: kind }),
        disable: values.enabled ? "" : "1",
        comment: values.comment,
      });
      const type = kind === "nodes" ? "node-affinity" : "resource-affinity";
      if (settings.length > 0)
        await client(HaService).setRule({ name, type, settings, add: !rule, digest: listed?.digest });
      saved();
    },
  });
  const { kind } = form.values;
  const kinds = Object.entries(KINDS)
    .filter(([value]) => !rule || (value === "nodes") === (kind === "nodes"))
    .map(([value, label]) => ({ value, label }));
  return (
    <FormDialog
      title={rule ? `Edit HA rule ${rule.name}` : "Create HA rule"}
      form={form}
      close={close}
      action={rule ? "Save" : "Create"}
    >
      {rule && rule.errors.length > 0 && (
        <Notice tone="warn" title="Not in force.">
          {rule.errors.map(sentence).join(" ")}
        </Notice>
      )}
      {!rule && <TextField form={form} name="name" label="Name" required autoFocus />}
      <SelectField form={form} name="kind" label="Type" options={kinds} hint={HINTS[kind]} />
      <GuestChecks form={form} sids={sids} />
      {kind === "nodes" && (
        <>
          <NodeFields form={form} />
          <CheckField
            form={form}
            name="strict"
            label="Run only on these nodes"
            hint="If none of them is available, the guests stay off."
          />
        </>
      )}
      <TextField form={form} name="comment" label="Comment" />
      <CheckField
        form={form}
        name="enabled"
        label="Enabled"
        hint="HA moves running guests at once to meet the rule: VMs live, containers with a restart."
      />
    </FormDialog>
  );
}
