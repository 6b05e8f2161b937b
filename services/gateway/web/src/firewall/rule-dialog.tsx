// Adding and editing a rule.
import {
  Advanced,
  CheckField,
  FieldError,
  FieldRow,
  FormDialog,
  SelectField,
  TextField,
  useForm,
} from "../ui/index.js";
import { type Entry, type FirewallFile, addEntry, entriesOf, formatLine, namedSections, replaceEntry } from "./file.js";
import { LOG_LEVELS } from "./parts.js";
import { NEW_RULE, RULE_OPTIONS, type Rule, fieldOfProblem, formatRule, parseRule, wordProblem } from "./rule.js";
import { type Firewall, Rejected } from "./store.js";

interface Props {
  firewall: Firewall;
  section: string;
  /** The rule to edit; without one, a rule is added. */
  entry?: Entry;
  close: () => void;
}

const DIRECTIONS = { IN: "In", OUT: "Out", FORWARD: "Forward", GROUP: "Insert a security group" };
const PROTOCOLS = ["tcp", "udp", "icmp", "icmpv6", "sctp", "gre", "esp"];
const POSITIONS = [
  { value: "last", label: "Last" },
  { value: "first", label: "First" },
];

function namesIn(file: FirewallFile | undefined): string[] {
  if (!file) return [];
  return [
    ...namedSections(file, "ipset").map(({ name }) => `+${name}`),
    ...entriesOf(file, "aliases").map(({ content }) => content.split(/\s/)[0] ?? ""),
  ];
}

/** Edits a line that the fields cannot represent. */
function LineDialog({ firewall, entry, close }: Props & { entry: Entry }) {
  const form = useForm({
    initial: { line: entry.content, comment: entry.comment },
    submit: ({ line, comment }) => firewall.save(replaceEntry(entry, formatLine(line, comment))),
  });
  return (
    <FormDialog title="Edit rule" form={form} close={close} action="Save" wide>
      <TextField
        form={form}
        name="line"
        label="Rule"
        hint="The form cannot represent this line. A rule looks like: IN ACCEPT -p tcp -dport 22"
        mono
        required
        autoFocus
      />
      <TextField form={form} name="comment" label="Comment" />
    </FormDialog>
  );
}

function FieldsDialog({ firewall, section, entry, rule, close }: Props & { rule: Rule }) {
  const groups = firewall.cluster && namedSections(firewall.cluster, "group").map(({ name }) => name);
  const wasGroup = rule.direction === "GROUP";
  const form = useForm({
    initial: {
      ...rule,
      log: rule.log === "nolog" ? "" : rule.log,
      action: wasGroup ? "ACCEPT" : rule.action,
      group: wasGroup ? rule.action : "",
      comment: entry?.comment ?? "",
      position: "last",
    },
    validate: (values) =>
      Object.fromEntries(
        (values.direction === "GROUP" ? (["group", "i"] as const) : (["macro", ...RULE_OPTIONS] as const)).map(
          (name) => [name, wordProblem(values[name])],
        ),
      ),
    submit: async (values) => {
      const { enabled, direction, group, i, comment, position } = values;
      const line = formatLine(
        formatRule(direction === "GROUP" ? { ...NEW_RULE, enabled, direction, action: group, i } : values),
        comment,
      );
      try {
        await firewall.save(
          entry ? replaceEntry(entry, line) : addEntry(section, line, position === "first" ? "first" : "last"),
        );
      } catch (error) {
        if (!(error instanceof Rejected) || error.line !== line) throw error;
        const field =
          direction === "GROUP" && !error.problem.includes("interface")
            ? "group"
            : fieldOfProblem(values, error.problem);
        const text = error.problem
          .replace("add -p tcp or -p udp", "choose tcp or udp")
          .replace("-p icmp or -p icmpv6", "the protocol icmp or icmpv6")
          .replace(/; add it to .*/, "");
        throw field ? new FieldError(field, `${text.charAt(0).toUpperCase()}${text.slice(1)}.`) : error;
      }
    },
  });
  const { direction, p } = form.values;
  const directions = Object.entries(DIRECTIONS).filter(
    ([value]) => !(value === "FORWARD" && firewall.kind === "guest") && !(value === "GROUP" && section !== "rules"),
  );
  const names = [...new Set([...namesIn(firewall.file), ...namesIn(firewall.cluster)])];
  const addressHint = "Addresses, networks, aliases or +ipset";
  return (
    <FormDialog title={entry ? "Edit rule" : "Add rule"} form={form} close={close} action={entry ? "Save" : "Add"} wide>
      <FieldRow>
        <SelectField
          form={form}
          name="direction"
          label="Direction"
          options={directions.map(([value, label]) => ({ value, label }))}
        />
        {direction === "GROUP" ? (
          <TextField form={form} name="group" label="Security group" suggestions={groups} required />
        ) : (
          <SelectField form={form} name="action" label="Action" options={["ACCEPT", "DROP", "REJECT"]} />
        )}
        {firewall.kind === "guest" ? (
          <SelectField
            form={form}
            name="i"
            label="Interface"
            options={["", ...firewall.nics].map((value) => ({ value, label: value || "Any" }))}
          />
        ) : (
          <TextField form={form} name="i" label="Interface" placeholder="Any" />
        )}
      </FieldRow>
      {direction !== "GROUP" && (
        <>
          <FieldRow>
            <TextField
              form={form}
              name="macro"
              label="Service"
              placeholder="Any"
              hint="A macro, such as SSH or Web"
              suggestions={firewall.macros}
              autoFocus
            />
            <TextField form={form} name="p" label="Protocol" placeholder="Any" suggestions={PROTOCOLS} />
            <TextField
              form={form}
              name="dport"
              label="Destination port"
              placeholder="Any"
              hint="Such as 80,443 or 8000:8100"
            />
            {(/icmp|^(1|58)$/i.test(p) || form.values["icmp-type"]) && (
              <TextField
                form={form}
                name="icmp-type"
                label="ICMP type"
                placeholder="Any"
                suggestions={["echo-request", "echo-reply"]}
              />
            )}
          </FieldRow>
          <FieldRow>
            <TextField
              form={form}
              name="source"
              label="Source"
              placeholder="Any"
              hint={addressHint}
              suggestions={names}
            />
            <TextField
              form={form}
              name="dest"
              label="Destination"
              placeholder="Any"
              hint={addressHint}
              suggestions={names}
            />
          </FieldRow>
          <Advanced title="Source port and logging">
            <FieldRow>
              <TextField form={form} name="sport" label="Source port" placeholder="Any" />
              <SelectField
                form={form}
                name="log"
                label="Log level"
                options={["", ...LOG_LEVELS.slice(1)].map((value) => ({ value, label: value || "No logging" }))}
              />
            </FieldRow>
          </Advanced>
        </>
      )}
      <FieldRow>
        <TextField form={form} name="comment" label="Comment" />
        {!entry && (
          <SelectField
            form={form}
            name="position"
            label="Position"
            options={POSITIONS}
            hint="The first rule that matches decides."
          />
        )}
      </FieldRow>
      <CheckField form={form} name="enabled" label="Enabled" />
    </FormDialog>
  );
}

/** Edits a rule as fields if they can hold it, and as text otherwise. */
export function RuleDialog(props: Props) {
  const rule = props.entry ? parseRule(props.entry.content) : NEW_RULE;
  return !rule && props.entry ? (
    <LineDialog {...props} entry={props.entry} />
  ) : (
    <FieldsDialog {...props} rule={rule ?? NEW_RULE} />
  );
}
