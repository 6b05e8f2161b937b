// Adding and editing a rule.
import { useRef } from "preact/hooks";

import { Advanced, CheckField, FieldRow, FormDialog, SelectField, TextField, useForm } from "../ui/index.js";
import { type Entry, type SectionId, SectionKind, addEntry, findSection, updateEntry } from "./file.js";
import { LOG_LEVELS } from "./parts.js";
import { FORM_ERRORS, type Firewall, ListChanged } from "./store.js";

interface Props {
  firewall: Firewall;
  section: SectionId;
  /** The rule to edit; without one, a rule is added. */
  entry?: Entry;
  close: () => void;
}

const DIRECTIONS = { in: "In", out: "Out", forward: "Forward", group: "Insert a security group" };
const PROTOCOLS = ["tcp", "udp", "icmp", "icmpv6", "sctp", "gre", "esp"];
const POSITIONS = [
  { value: "last", label: "Last" },
  { value: "first", label: "First" },
];

/** The fields that a reference to a security group does not have. */
const NO_MATCH = { macro: "", source: "", dest: "", proto: "", sport: "", dport: "", "icmp-type": "", log: "" };
const NEW_RULE = { ...NO_MATCH, enable: "1", type: "in", action: "ACCEPT", iface: "", comment: "" };

/** Edits a line that the fields cannot represent. */
function LineDialog({ firewall, entry, close }: Props & { entry: Entry }) {
  const form = useForm({
    initial: { text: entry.text, comment: entry.fields.comment ?? "" },
    submit: (fields) => firewall.save(updateEntry(entry, fields)),
  });
  return (
    <FormDialog title="Edit rule" form={form} close={close} action="Save" wide>
      <TextField
        form={form}
        name="text"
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

/**
 * Returns the function that adds a rule to the list that the user has seen. Rules have no names and may repeat, so only
 * the list's digest keeps a retry after a lost response from adding a second one.
 */
function useAddRule(firewall: Firewall, section: SectionId) {
  const seen = useRef(findSection(firewall.file, section));
  return async (fields: Record<string, string>, position?: number) => {
    const add = () => firewall.save({ ...addEntry(section, fields, position), digest: seen.current?.digest ?? "" });
    try {
      await add();
    } catch (error) {
      if (!(error instanceof ListChanged)) throw error;
      const before = seen.current?.entries.map(({ text }) => text) ?? [];
      seen.current = findSection(await firewall.read(), section);
      const after = seen.current?.entries.map(({ text }) => text) ?? [];
      const times = (lines: string[], line: string) => lines.filter((other) => other === line).length;
      const gained = after.filter((line) => times(after, line) > times(before, line));
      if (gained.length === 0) return add();
      throw new Error(
        `The list has a new rule, from an earlier attempt or from somebody else: ${[...new Set(gained)].join("; ")}. Add again only if yours is missing.`,
      );
    }
  };
}

function FieldsDialog({ firewall, section, entry, close }: Props) {
  const named = (kind: SectionKind) =>
    firewall.file.references.filter((one) => one.kind === kind).map(({ name }) => name);
  const groups = named(SectionKind.GROUP);
  const rule = { ...NEW_RULE, ...entry?.fields };
  const addRule = useAddRule(firewall, section);
  const wasGroup = rule.type === "group";
  const form = useForm({
    ...FORM_ERRORS,
    // The action is a choice, so only a group's name can be wrong in its place.
    fields: ({ metadata: { field } }) => (field === "action" ? "group" : field),
    initial: {
      ...rule,
      enable: rule.enable === "1",
      log: rule.log === "nolog" ? "" : rule.log,
      action: wasGroup ? "ACCEPT" : rule.action,
      group: wasGroup ? rule.action : "",
      position: "last",
    },
    submit: ({ enable, group, position, ...values }) => {
      const fields = {
        ...values,
        ...(values.type === "group" && { ...NO_MATCH, action: group }),
        enable: enable ? "1" : "0",
      };
      return entry ? firewall.save(updateEntry(entry, fields)) : addRule(fields, position === "first" ? 0 : undefined);
    },
  });
  const { type, proto } = form.values;
  const directions = Object.entries(DIRECTIONS).filter(
    ([value]) => !(value === "forward" && firewall.kind === "guest") && !(value === "group" && section.name),
  );
  const names = [...new Set([...named(SectionKind.IP_SET).map((name) => `+${name}`), ...named(SectionKind.ALIASES)])];
  const addressHint = "Addresses, networks, aliases or +ipset";
  return (
    <FormDialog title={entry ? "Edit rule" : "Add rule"} form={form} close={close} action={entry ? "Save" : "Add"} wide>
      <FieldRow>
        <SelectField
          form={form}
          name="type"
          label="Direction"
          options={directions.map(([value, label]) => ({ value, label }))}
        />
        {type === "group" ? (
          <TextField form={form} name="group" label="Security group" suggestions={groups} required />
        ) : (
          <SelectField form={form} name="action" label="Action" options={["ACCEPT", "DROP", "REJECT"]} />
        )}
        {firewall.kind === "guest" ? (
          <SelectField
            form={form}
            name="iface"
            label="Interface"
            options={["", ...firewall.nics].map((value) => ({ value, label: value || "Any" }))}
          />
        ) : (
          <TextField form={form} name="iface" label="Interface" placeholder="Any" />
        )}
      </FieldRow>
      {type !== "group" && (
        <>
          <FieldRow>
            <TextField
              form={form}
              name="macro"
              label="Service"
              placeholder="Any"
              hint="A macro, such as SSH or Web"
              suggestions={firewall.file.macros}
              autoFocus
            />
            <TextField form={form} name="proto" label="Protocol" placeholder="Any" suggestions={PROTOCOLS} />
            <TextField
              form={form}
              name="dport"
              label="Destination port"
              placeholder="Any"
              hint="Such as 80,443 or 8000:8100"
            />
            {(/icmp|^(1|58)$/i.test(proto) || form.values["icmp-type"]) && (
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
      <CheckField form={form} name="enable" label="Enabled" />
    </FormDialog>
  );
}

/** Edits a rule as fields if they can hold it, and as text otherwise. */
export function RuleDialog(props: Props) {
  const { entry } = props;
  return entry && !entry.fields.type ? <LineDialog {...props} entry={entry} /> : <FieldsDialog {...props} />;
}
