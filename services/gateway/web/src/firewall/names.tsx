// Aliases, IP sets and security groups.
import { readOnly } from "../state/quorum.js";
import {
  Badge,
  Button,
  Card,
  CheckField,
  type Column,
  Empty,
  FieldError,
  FormDialog,
  type MenuItem,
  Table,
  TextField,
  confirm,
  openDialog,
  useForm,
} from "../ui/index.js";
import {
  type Entry,
  addEntry,
  addSection,
  entriesOf,
  formatLine,
  namedSections,
  removeSection,
  replaceEntry,
} from "./file.js";
import { AddButton, Remarks, deleteItem, nameProblem } from "./parts.js";
import { RuleTable, editRule } from "./rules.js";
import { type Firewall, Rejected } from "./store.js";

const ALIASES = "aliases";
const KINDS = {
  ipset: { what: "IP set", help: 'An IP set is a list of addresses that a rule names as "+name".' },
  group: {
    what: "security group",
    help: "A security group is a list of rules that the cluster, nodes and guests can insert into their own.",
  },
};
const SPECIAL_SETS = {
  cluster: ' The set "management" may administer the nodes, and traffic from "blacklist" is dropped.',
  guest: ' A set "ipfilter-net0" limits the source addresses of net0.',
  node: "",
};

const usageWarning = ({ kind }: Firewall) =>
  kind === "cluster" ? "Rules of nodes and guests that still use it become invalid." : "";

/** The parts of an alias or of a member of an IP set. */
function fieldsOf({ section, content }: Entry) {
  const [name = "", ...address] = section === ALIASES ? content.split(/\s+/) : ["", content.replace(/^!\s*/, "")];
  return { name, address: address.join(" "), except: content.startsWith("!") };
}

function AddressDialog({
  firewall,
  section,
  entry,
  close,
}: {
  firewall: Firewall;
  section: string;
  entry?: Entry;
  close: () => void;
}) {
  const isAlias = section === ALIASES;
  const form = useForm({
    initial: { ...(entry ? fieldsOf(entry) : { name: "", address: "", except: false }), comment: entry?.comment ?? "" },
    validate: ({ name, address }) => ({
      name: isAlias && nameProblem(name),
      address: /[^\w.:/+-]/.test(address.trim()) && "Enter one address, network or range.",
    }),
    submit: async ({ name, address, except, comment }) => {
      const line = formatLine((isAlias ? `${name} ` : except ? "!" : "") + address.trim(), comment);
      try {
        await firewall.save(entry ? replaceEntry(entry, line) : addEntry(section, line));
      } catch (error) {
        if (!(error instanceof Rejected) || error.line !== line) throw error;
        throw error.problem.startsWith("duplicate")
          ? new FieldError("name", "An alias with this name already exists.")
          : new FieldError("address", error.problem);
      }
    },
  });
  return (
    <FormDialog
      title={`${entry ? "Edit" : "Add"} ${isAlias ? "alias" : "address"}`}
      form={form}
      close={close}
      action={entry ? "Save" : "Add"}
    >
      {isAlias && (
        <TextField
          form={form}
          name="name"
          label="Name"
          hint={entry && usageWarning(firewall) && "Rules of nodes and guests do not follow a new name."}
          required
          autoFocus
        />
      )}
      <TextField
        form={form}
        name="address"
        label="Address"
        placeholder="192.0.2.0/24"
        hint={isAlias ? "An address, network or range" : "An address, network, range or alias"}
        required
        autoFocus={!isAlias}
      />
      {!isAlias && <CheckField form={form} name="except" label="Exclude it from the set" />}
      <TextField form={form} name="comment" label="Comment" />
    </FormDialog>
  );
}

const editAddress = (firewall: Firewall, section: string, entry?: Entry) =>
  void openDialog((close) => <AddressDialog firewall={firewall} section={section} entry={entry} close={close} />);

function AddressTable({ firewall, section, label }: { firewall: Firewall; section: string; label: string }) {
  const isAlias = section === ALIASES;
  const columns: Column<Entry>[] = [
    {
      title: "Address",
      cell: (entry) => (
        <>
          <code>{fieldsOf(entry).address}</code> {fieldsOf(entry).except && <Badge tone="warn">Excluded</Badge>}
        </>
      ),
    },
    { title: "Comment", cell: (entry) => <Remarks firewall={firewall} entry={entry} /> },
  ];
  if (isAlias) columns.unshift({ title: "Name", cell: (entry) => fieldsOf(entry).name });
  const edit = (entry: Entry) => editAddress(firewall, section, entry);
  const menu = (entry: Entry): MenuItem[] => [
    { label: "Edit", icon: "edit", disabled: readOnly.value, run: () => edit(entry) },
    isAlias ? deleteItem(firewall, entry, "alias", usageWarning(firewall)) : deleteItem(firewall, entry, "address"),
  ];
  const empty = isAlias ? (
    <Empty title="No aliases" icon="tag">
      An alias names an address or a network for use in rules and IP sets.
    </Empty>
  ) : (
    <Empty title="No addresses">An empty set matches nothing.</Empty>
  );
  return (
    <Table
      label={label}
      rows={entriesOf(firewall.file, section)}
      rowKey={({ content, index }) => `${content}, line ${index + 1}`}
      columns={columns}
      empty={empty}
      wrap
      {...(firewall.mayEdit ? { menu, onOpen: edit } : {})}
    />
  );
}

/** The aliases of a file. */
export function Aliases({ firewall }: { firewall: Firewall }) {
  return (
    <Card
      title="Aliases"
      flush
      actions={
        <AddButton firewall={firewall} primary open={() => editAddress(firewall, ALIASES)}>
          Add alias
        </AddButton>
      }
    >
      <AddressTable firewall={firewall} section={ALIASES} label="Aliases" />
    </Card>
  );
}

function SectionDialog({ firewall, kind, close }: { firewall: Firewall; kind: keyof typeof KINDS; close: () => void }) {
  const form = useForm({
    initial: { name: "", comment: "" },
    validate: ({ name }) => ({
      name:
        nameProblem(name) ||
        (namedSections(firewall.file, kind).some((other) => other.name === name.toLowerCase()) &&
          "This name is already in use."),
    }),
    submit: ({ name, comment }) => firewall.save(addSection(`${kind} ${name.toLowerCase()}`, comment)),
  });
  return (
    <FormDialog title={`Create ${KINDS[kind].what}`} form={form} close={close} action="Create">
      <TextField form={form} name="name" label="Name" required autoFocus />
      <TextField form={form} name="comment" label="Comment" />
    </FormDialog>
  );
}

/** The IP sets or the security groups of a file, each with its entries. */
export function NamedSections({ firewall, kind }: { firewall: Firewall; kind: keyof typeof KINDS }) {
  const { what, help } = KINDS[kind];
  const sections = namedSections(firewall.file, kind);
  const explanation = help + (kind === "ipset" ? SPECIAL_SETS[firewall.kind] : "");
  const create = (
    <AddButton
      firewall={firewall}
      primary
      open={() => openDialog((close) => <SectionDialog firewall={firewall} kind={kind} close={close} />)}
    >
      Create {what}
    </AddButton>
  );
  if (!sections.length)
    return (
      <Card>
        <Empty title={`No ${what}s`} icon="shield" action={create}>
          {explanation}
        </Empty>
      </Card>
    );
  const actions = (name: string, section: string) => {
    const remove = () =>
      void confirm({
        title: `Delete ${what} ${name}?`,
        body: `Its entries are deleted too. ${usageWarning(firewall)}`,
        action: "Delete",
        danger: true,
        run: () => firewall.save(removeSection(section)),
      });
    return (
      <>
        <AddButton firewall={firewall} open={() => (kind === "ipset" ? editAddress : editRule)(firewall, section)}>
          Add {kind === "ipset" ? "address" : "rule"}
          <span class="sr-only"> to {name}</span>
        </AddButton>
        <Button kind="ghost" icon="trash" label={`Delete ${what} ${name}`} disabled={readOnly.value} onClick={remove} />
      </>
    );
  };
  return (
    <>
      <div class="toolbar">
        <span class="muted">{explanation}</span>
        <span class="spacer" />
        {create}
      </div>
      {sections.map(({ name, section, comment }) => (
        <Card
          key={name}
          title={comment ? `${name}: ${comment}` : name}
          flush
          actions={firewall.mayEdit && actions(name, section)}
        >
          {kind === "ipset" ? (
            <AddressTable firewall={firewall} section={section} label={`Addresses of ${name}`} />
          ) : (
            <RuleTable
              firewall={firewall}
              section={section}
              label={`Rules of ${name}`}
              empty={<Empty title="No rules">An empty group has no effect.</Empty>}
            />
          )}
        </Card>
      ))}
    </>
  );
}
