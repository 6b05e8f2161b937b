// HA groups: the nodes that resources prefer.
import { type Group, HaService, type Resource } from "../../gen/quorate/ha/v1/ha_pb.js";
import { client } from "../api/client.js";
import { existing, rebased } from "../api/edits.js";
import { isOn } from "../api/properties.js";
import { can } from "../state/permissions.js";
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
import { describeNodes, NodeFields, nodeValues, printNodes } from "./node-fields.js";
import { changes, setting } from "./settings.js";

/** The stored settings of a group, and the values of its form. */
function read(group?: Group) {
  const stored = Object.fromEntries(
    ["nodes", "restricted", "nofailback", "comment"].map((key) => [key, setting(group?.settings, key)]),
  );
  const base = {
    name: group?.name ?? "",
    restricted: isOn(stored.restricted),
    failback: !isOn(stored.nofailback),
    comment: stored.comment ?? "",
  };
  return { stored, values: Object.assign(base, nodeValues(stored.nodes ?? "")) };
}

function GroupDialog({ group, saved, close }: { group?: Group; saved: () => void; close: () => void }) {
  const initial = read(group).values;
  const form = useForm({
    initial,
    validate: ({ name, nodes }) => ({
      name: !/^[\w-]+$/.test(name) && "Use letters, digits, '-' and '_'.",
      nodes: !nodes.length && "Select at least one node.",
    }),
    errors: { HA_GROUP_EXISTS: "A group with this name already exists." },
    fields: { HA_GROUP_EXISTS: "name", NODE_UNKNOWN: "nodes" },
    submit: async (edited) => {
      const listed = group && (await client(HaService).listGroups({}));
      const current = read(listed && existing(listed.groups.find(({ name }) => name === edited.name)));
      const values = rebased(initial, edited, current.values);
      const settings = changes(current.stored, {
        nodes: printNodes(values),
        restricted: values.restricted ? "1" : "",
        nofailback: values.failback ? "" : "1",
        comment: values.comment,
      });
      await client(HaService).setGroup({ name: values.name, settings, add: !group, digest: listed?.digest });
      saved();
    },
  });
  return (
    <FormDialog
      title={group ? `Edit HA group ${group.name}` : "Create HA group"}
      form={form}
      close={close}
      action={group ? "Save" : "Create"}
    >
      {!group && <TextField form={form} name="name" label="Name" required autoFocus />}
      <NodeFields form={form} />
      <CheckField
        form={form}
        name="restricted"
        label="Run only on these nodes"
        hint="If none of them is online, the guests stay off."
      />
      <CheckField form={form} name="failback" label="Move guests back when a preferred node returns" />
      <TextField form={form} name="comment" label="Comment" />
    </FormDialog>
  );
}

/** Lists and edits the groups. */
export function Groups({ groups, resources, reload }: { groups: Group[]; resources: Resource[]; reload: () => void }) {
  const mayEdit = can("/", "Sys.Console");
  const users = ({ name }: Group) => resources.filter(({ settings }) => setting(settings, "group") === name).length;
  const edit = (group?: Group) =>
    void openDialog((close) => <GroupDialog group={group} saved={reload} close={close} />);
  const remove = ({ name }: Group) =>
    void confirm({
      title: `Delete HA group ${name}?`,
      action: "Delete",
      danger: true,
      run: () => client(HaService).removeGroup({ name }).then(reload),
    });
  const menu = (group: Group): MenuItem[] => [
    { label: "Edit", icon: "edit", disabled: readOnly.value, run: () => edit(group) },
    {
      label: "Delete",
      icon: "trash",
      danger: true,
      disabled: readOnly.value || (users(group) > 0 && "Move its guests to another group first."),
      run: () => remove(group),
    },
  ];
  const columns: Column<Group>[] = [
    { title: "Name", cell: ({ name }) => name, sort: ({ name }) => name },
    {
      title: "Nodes (priority)",
      cell: ({ settings }) => describeNodes(setting(settings, "nodes")),
    },
    {
      title: "Placement",
      optional: true,
      cell: ({ settings }) => (
        <>
          <Badge>{isOn(setting(settings, "restricted")) ? "Only these nodes" : "Preferred"}</Badge>{" "}
          {isOn(setting(settings, "nofailback")) && <Badge>No failback</Badge>}
        </>
      ),
    },
    { title: "Guests", cell: users, width: 70, align: "right" },
    { title: "Comment", cell: ({ settings }) => setting(settings, "comment"), optional: true },
  ];
  const empty = (
    <Empty title="No groups">A group makes its guests prefer certain nodes, like a node affinity rule.</Empty>
  );
  return (
    <Card
      title="Groups"
      flush
      actions={
        mayEdit && (
          <Button icon="plus" disabled={readOnly.value} onClick={() => edit()}>
            Create group
          </Button>
        )
      }
    >
      <Table
        label="HA groups"
        rows={groups}
        rowKey={({ name }) => name}
        columns={columns}
        empty={empty}
        wrap
        {...(mayEdit ? { menu, onOpen: edit } : {})}
      />
    </Card>
  );
}
