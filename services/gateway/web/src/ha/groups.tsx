// HA groups: the nodes that resources prefer.
import { type Group, HaService, type Resource } from "../../gen/quorate/ha/v1/ha_pb.js";
import { client } from "../api/client.js";
import { isOn } from "../api/properties.js";
import { can } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { nodes } from "../state/resources.js";
import {
  Badge,
  Button,
  Card,
  CheckField,
  ChecksField,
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
import { changes, groupNodes, setting } from "./settings.js";

function GroupDialog({ group, saved, close }: { group?: Group; saved: () => void; close: () => void }) {
  const stored = Object.fromEntries(
    ["nodes", "restricted", "nofailback", "comment"].map((key) => [key, setting(group?.settings, key)]),
  );
  const members = new Map(groupNodes(stored.nodes ?? ""));
  const names = [...new Set([...nodes.value.map(({ name }) => name), ...members.keys()])];
  const priorities: Record<`priority ${string}`, string> = Object.fromEntries(
    names.map((name) => [`priority ${name}`, String(members.get(name) ?? 0)]),
  );
  const base = {
    name: group?.name ?? "",
    nodes: [...members.keys()],
    restricted: isOn(stored.restricted),
    failback: !isOn(stored.nofailback),
    comment: stored.comment ?? "",
  };
  const form = useForm({
    initial: Object.assign(base, priorities),
    validate: ({ name, nodes }) => ({
      name: !/^[\w-]+$/.test(name) && "Use letters, digits, '-' and '_'.",
      nodes: !nodes.length && "Select at least one node.",
    }),
    errors: { HA_GROUP_EXISTS: "A group with this name already exists." },
    fields: { HA_GROUP_EXISTS: "name", NODE_UNKNOWN: "nodes" },
    submit: async (values) => {
      const priority = (node: string) => Math.trunc(Number(values[`priority ${node}`]));
      const nodes = values.nodes.map((node) => (priority(node) ? `${node}:${priority(node)}` : node)).join(",");
      const settings = changes(stored, {
        nodes,
        restricted: values.restricted ? "1" : "",
        nofailback: values.failback ? "" : "1",
        comment: values.comment,
      });
      await client(HaService).setGroup({ name: values.name, settings, add: !group });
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
      <ChecksField form={form} name="nodes" label="Preferred nodes" options={names} />
      {form.values.nodes.length > 1 && (
        <div class="ha-priorities">
          {names
            .filter((name) => form.values.nodes.includes(name))
            .map((name) => (
              <TextField
                key={name}
                form={form}
                name={`priority ${name}`}
                label={`Priority of ${name}`}
                type="number"
                min={0}
                max={4294967295}
              />
            ))}
          <p class="muted">The online node with the highest priority is preferred.</p>
        </div>
      )}
      <CheckField
        form={form}
        name="restricted"
        label="Run only on these nodes"
        hint="If none of them is online, the VMs stay off."
      />
      <CheckField form={form} name="failback" label="Move VMs back when a preferred node returns" />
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
      disabled: readOnly.value || (users(group) > 0 && "Move its VMs to another group first."),
      run: () => remove(group),
    },
  ];
  const columns: Column<Group>[] = [
    { title: "Name", cell: ({ name }) => name, sort: ({ name }) => name },
    {
      title: "Nodes (priority)",
      cell: ({ settings }) =>
        groupNodes(setting(settings, "nodes"))
          .map(([node, priority]) => (priority ? `${node} (${priority})` : node))
          .join(", "),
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
    { title: "VMs", cell: users, width: 70, align: "right" },
    { title: "Comment", cell: ({ settings }) => setting(settings, "comment"), optional: true },
  ];
  const empty = (
    <Empty title="No groups">
      Without a group, a VM is recovered on the node with the fewest guests. A group makes it prefer certain nodes.
    </Empty>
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
