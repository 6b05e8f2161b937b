// Roles: the built-in ones, and custom sets of privileges.
import type { Role } from "../../gen/quorate/access/v1/permission_pb.js";
import { existing, rebasedList } from "../api/edits.js";
import { can } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import {
  Badge,
  Card,
  ChecksField,
  type Column,
  FormDialog,
  Loaded,
  type MenuItem,
  openDialog,
  Table,
  TextField,
  useForm,
} from "../ui/index.js";
import { change, permissionApi, useAccess } from "./data.js";
import { Privileges } from "./effective.js";
import { AddButton, deleteItem, editItem } from "./parts.js";

const COLUMNS: Column<Role>[] = [
  { title: "Role", width: 190, sort: ({ id }) => id, cell: ({ id }) => <strong>{id}</strong> },
  {
    title: "Origin",
    width: 100,
    optional: true,
    sort: ({ builtIn, id }) => `${Number(builtIn)}${id}`,
    cell: ({ builtIn }) => <Badge tone={builtIn ? "off" : "good"}>{builtIn ? "built-in" : "custom"}</Badge>,
  },
  { title: "Privileges", cell: ({ privileges }) => <Privileges privileges={privileges} /> },
];

const SECTIONS = { Guests: /^VM\./, Storages: /^Datastore\./, "Cluster and access": /^(?!VM\.|Datastore\.)/ };

/** Edits the role `id`, or creates one if that is empty. */
function RoleDialog({
  id = "",
  privileges = [],
  all,
  close,
}: {
  id?: string;
  privileges?: string[];
  all: string[];
  close: () => void;
}) {
  const form = useForm({
    initial: { id, privileges },
    fields: { ACCESS_ENTRY_EXISTS: "id" },
    async submit(values) {
      if (!id) return change(permissionApi.createRole({ ...values, id: values.id.trim() }));
      const current = existing((await permissionApi.listRoles({ id })).roles[0]).privileges;
      return change(permissionApi.updateRole({ id, privileges: rebasedList(privileges, values.privileges, current) }));
    },
  });
  return (
    <FormDialog title={id ? `Edit role ${id}` : "Add role"} form={form} close={close} action={id ? "Save" : "Add"} wide>
      {!id && <TextField form={form} name="id" label="Name" required />}
      <div class="access-areas">
        {Object.entries(SECTIONS).map(([area, pattern]) => (
          <ChecksField
            key={area}
            form={form}
            name="privileges"
            label={area}
            options={all.filter((name) => pattern.test(name)).sort()}
          />
        ))}
      </div>
    </FormDialog>
  );
}

/** The view. */
export function Roles() {
  const query = useAccess((options) => permissionApi.listRoles({}, options));
  const all = [...new Set(query.data?.roles.flatMap(({ privileges }) => privileges))];
  const mayEdit = can("/access", "Sys.Modify");
  const menu = ({ id, privileges, builtIn }: Role): MenuItem[] => [
    !builtIn && editItem((close) => <RoleDialog id={id} privileges={privileges} all={all} close={close} />),
    {
      label: "Duplicate",
      icon: "copy",
      disabled: readOnly.value,
      run: () => openDialog((close) => <RoleDialog privileges={privileges} all={all} close={close} />),
    },
    !builtIn &&
      deleteItem(`role ${id}`, "Every permission that grants it is deleted too.", () =>
        permissionApi.deleteRole({ id }),
      ),
  ];
  return (
    <Card
      title="Roles"
      flush
      actions={
        mayEdit &&
        query.data && <AddButton dialog={(close) => <RoleDialog all={all} close={close} />}>Add role</AddButton>
      }
    >
      <Loaded query={query}>
        {({ roles }) => (
          <Table
            label="Roles"
            rows={roles}
            rowKey={({ id }) => id}
            columns={COLUMNS}
            sort="Origin"
            menu={mayEdit ? menu : undefined}
            wrap
          />
        )}
      </Loaded>
    </Card>
  );
}
