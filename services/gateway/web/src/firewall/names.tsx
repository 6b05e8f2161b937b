// Aliases, IP sets and security groups.
import { readOnly } from "../state/quorum.js";
import {
  Badge,
  Button,
  Card,
  CheckField,
  type Column,
  Empty,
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
  type SectionId,
  SectionKind,
  addEntry,
  addSection,
  entriesOf,
  findSection,
  removeSection,
  updateEntry,
} from "./file.js";
import { AddButton, Remarks, deleteItem, nameProblem } from "./parts.js";
import { RuleTable, editRule } from "./rules.js";
import { FORM_ERRORS, type Firewall } from "./store.js";

const ALIASES: SectionId = { kind: SectionKind.ALIASES, name: "" };
const KINDS = {
  [SectionKind.IP_SET]: { what: "IP set", help: 'An IP set is a list of addresses that a rule names as "+name".' },
  [SectionKind.GROUP]: {
    what: "security group",
    help: "A security group is a list of rules that the cluster, nodes and guests can insert into their own.",
  },
};
const SPECIAL_SETS = {
  cluster: ' The set "management" may administer the nodes, and traffic from "blacklist" is dropped.',
  guest: ' A set "ipfilter-net0" limits the source addresses of net0.',
  node: "",
};

function AddressDialog({
  firewall,
  section,
  entry,
  close,
}: {
  firewall: Firewall;
  section: SectionId;
  entry?: Entry;
  close: () => void;
}) {
  const isAlias = section === ALIASES;
  const { name = "", cidr = "", nomatch, comment = "" } = entry?.fields ?? {};
  const form = useForm({
    ...FORM_ERRORS,
    initial: { name, cidr, except: nomatch === "1", comment },
    validate: ({ name }) => ({ name: isAlias && nameProblem(name) }),
    submit: ({ name, except, ...common }) => {
      const fields = isAlias ? { ...common, name } : { ...common, nomatch: except ? "1" : "" };
      return firewall.save(entry ? updateEntry(entry, fields) : addEntry(section, fields));
    },
  });
  return (
    <FormDialog
      title={`${entry ? "Edit" : "Add"} ${isAlias ? "alias" : "address"}`}
      form={form}
      close={close}
      action={entry ? "Save" : "Add"}
    >
      {isAlias && <TextField form={form} name="name" label="Name" required autoFocus />}
      <TextField
        form={form}
        name="cidr"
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

const editAddress = (firewall: Firewall, section: SectionId, entry?: Entry) =>
  void openDialog((close) => <AddressDialog firewall={firewall} section={section} entry={entry} close={close} />);

function AddressTable({ firewall, section, label }: { firewall: Firewall; section: SectionId; label: string }) {
  const isAlias = section === ALIASES;
  const columns: Column<Entry>[] = [
    {
      title: "Address",
      cell: (entry) => (
        <>
          <code>{entry.fields.cidr}</code> {entry.fields.nomatch && <Badge tone="warn">Excluded</Badge>}
        </>
      ),
    },
    { title: "Comment", cell: (entry) => <Remarks firewall={firewall} entry={entry} /> },
  ];
  if (isAlias) columns.unshift({ title: "Name", cell: (entry) => entry.fields.name ?? entry.text });
  const edit = (entry: Entry) => editAddress(firewall, section, entry);
  const menu = (entry: Entry): MenuItem[] => [
    { label: "Edit", icon: "edit", disabled: readOnly.value, run: () => edit(entry) },
    deleteItem(firewall, entry, isAlias ? "alias" : "address"),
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
      rowKey={({ text, line }) => `${text}, line ${line}`}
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
      name: nameProblem(name) || (findSection(firewall.file, { kind, name }) && "This name is already in use."),
    }),
    submit: ({ name, comment }) => firewall.save(addSection({ kind, name }, comment)),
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
  const sections = firewall.file.sections.filter((section) => section.kind === kind);
  const isSet = kind === SectionKind.IP_SET;
  const explanation = help + (isSet ? SPECIAL_SETS[firewall.kind] : "");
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
  const actions = (name: string) => {
    const section = { kind, name };
    const remove = () =>
      void confirm({
        title: `Delete ${what} ${name}?`,
        body: "Its entries are deleted too.",
        action: "Delete",
        danger: true,
        run: () => firewall.save(removeSection(section)),
      });
    return (
      <>
        <AddButton firewall={firewall} open={() => (isSet ? editAddress : editRule)(firewall, section)}>
          Add {isSet ? "address" : "rule"}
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
      {sections.map(({ name, comment }) => (
        <Card
          key={name}
          title={comment ? `${name}: ${comment}` : name}
          flush
          actions={firewall.mayEdit && actions(name)}
        >
          {isSet ? (
            <AddressTable firewall={firewall} section={{ kind, name }} label={`Addresses of ${name}`} />
          ) : (
            <RuleTable
              firewall={firewall}
              section={{ kind, name }}
              label={`Rules of ${name}`}
              empty={<Empty title="No rules">An empty group has no effect.</Empty>}
            />
          )}
        </Card>
      ))}
    </>
  );
}
