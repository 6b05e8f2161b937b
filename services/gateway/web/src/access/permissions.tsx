// ACL entries: all of them, or those that apply to one object.
import { useState } from "preact/hooks";

import type { AclEntry } from "../../gen/quorate/access/v1/permission_pb.js";
import { can, canSomewhere } from "../state/permissions.js";
import { guests, nodes, pools, storages } from "../state/resources.js";
import { session } from "../state/session.js";
import {
  Badge,
  Card,
  CheckField,
  type Column,
  Empty,
  Filter,
  FormDialog,
  Loaded,
  type MenuItem,
  Segmented,
  SelectField,
  Table,
  TextField,
  useForm,
} from "../ui/index.js";
import { change, permissionApi, ROOT, useAccess, userApi } from "./data.js";
import { Privileges } from "./effective.js";
import { AddButton, deleteItem } from "./parts.js";

const TYPES = [
  { value: "user", label: "User" },
  { value: "group", label: "Group" },
  { value: "token", label: "API token" },
];
/** With these, a user can pass on its own privileges on an object. */
const DELEGATING: Record<string, string> = { vms: "VM.Allocate", storage: "Datastore.Allocate", pool: "Pool.Allocate" };
/** Guests beyond this many are not suggested as paths. */
const SUGGESTED_MAX = 200;
const OWN = "You lose it yourself. Without another role there, you cannot undo this.";

/** Whether the user may change the ACL entries on a path. */
export const mayGrant = (path: string) =>
  can(path, "Permissions.Modify") || can(path, DELEGATING[path.split("/")[1] ?? ""] ?? "Permissions.Modify");

function update({ path, type, subject, role, propagate }: Omit<AclEntry, "$typeName">, remove = false) {
  const of = (wanted: string) => (type === wanted ? [subject] : []);
  return permissionApi.updateAcl({
    path,
    roles: [role],
    users: of("user"),
    groups: of("group"),
    tokens: of("token"),
    propagate,
    delete: remove,
  });
}

function knownPaths(): string[] {
  const below = (parent: string, names: (string | number)[]) => [
    parent,
    ...new Set(names.map((name) => `${parent}/${name}`)),
  ];
  return [
    "/",
    ...below(
      "/pool",
      pools.value.map(({ name }) => name),
    ),
    ...below(
      "/storage",
      storages.value.map(({ name }) => name),
    ),
    ...below(
      "/nodes",
      nodes.value.map(({ name }) => name),
    ),
    "/sdn/zones/localnetwork",
    "/access",
    ...below(
      "/vms",
      guests.value.slice(0, SUGGESTED_MAX).map(({ vmid }) => vmid),
    ),
  ];
}

function GrantDialog({ path, close }: { path: string | undefined; close: () => void }) {
  const query = useAccess((options) =>
    Promise.all([
      permissionApi.listRoles({}, options),
      userApi.listUsers({}, options),
      userApi.listGroups({}, options),
    ]),
  );
  const form = useForm({
    initial: { path: path ?? "", type: "user", subject: "", role: "", propagate: true },
    fields: ({ reason, metadata }) =>
      reason === "USER_UNKNOWN" || (reason === "ACCESS_ENTRY_UNKNOWN" && metadata.kind !== "role")
        ? "subject"
        : undefined,
    errors: { USER_UNKNOWN: ({ metadata }) => `There is no user ${metadata.user}.` },
    submit: (values) => change(update({ ...values, path: values.path.trim(), subject: values.subject.trim() })),
  });
  const { type, role } = form.values;
  const label = TYPES.find(({ value }) => value === type)?.label ?? "";
  return (
    <FormDialog title={path ? `Add permission on ${path}` : "Add permission"} form={form} close={close} action="Add">
      {!path && (
        <TextField
          form={form}
          name="path"
          label="Path"
          hint="/ is the whole cluster; /vms/100, /pool/NAME and /storage/NAME are single objects."
          suggestions={knownPaths()}
          required
          mono
        />
      )}
      <Segmented
        label="Grant to"
        value={type}
        options={TYPES}
        onChange={(value) => form.patch({ type: value, subject: "" })}
      />
      <Loaded query={query}>
        {([{ roles }, { users }, { groups }]) => {
          const subjects = (
            type === "user" ? users : type === "group" ? groups : users.flatMap(({ tokens }) => tokens)
          ).map(({ id }) => id);
          const chosen = roles.find(({ id }) => id === role);
          return (
            <>
              {can("/access/groups", "Sys.Audit") ? (
                <SelectField form={form} name="subject" label={label} options={subjects} required />
              ) : (
                <TextField form={form} name="subject" label={label} suggestions={subjects} required />
              )}
              <SelectField
                form={form}
                name="role"
                label="Role"
                options={roles.map(({ id }) => id)}
                hint={chosen && <Privileges privileges={chosen.privileges} />}
                required
              />
            </>
          );
        }}
      </Loaded>
      {!/^\/(vms|storage|nodes)\/./.test(form.values.path) && (
        <CheckField
          form={form}
          name="propagate"
          label="Propagate"
          hint="The role also applies to everything below the path."
        />
      )}
    </FormDialog>
  );
}

/** The card. With `path`, it has the entries on that path, and those that the object inherits from above and from its pools. */
export function Permissions({ path }: { path?: string }) {
  const query = useAccess((options) =>
    Promise.all([permissionApi.listAcl({}, options), permissionApi.listPools({}, options)]),
  );
  const own = session.value?.user;
  const account = useAccess((options) => userApi.listUsers({ id: own }, options), [own]).data?.users[0];
  const isOwn = ({ type, subject }: AclEntry) =>
    own !== ROOT && (type === "group" ? account?.groups.includes(subject) : subject === own);
  const [filter, setFilter] = useState("");
  const columns: (Column<AclEntry> | false)[] = [
    !path && { title: "Path", sort: (entry) => entry.path, cell: (entry) => <span class="mono">{entry.path}</span> },
    {
      title: "Granted to",
      sort: ({ subject }) => subject,
      cell: ({ type, subject }) => (
        <>
          {subject} {type !== "user" && <Badge>{type}</Badge>}
        </>
      ),
    },
    { title: "Role", sort: ({ role }) => role, cell: ({ role }) => role },
    path
      ? {
          title: "Source",
          optional: true,
          sort: (entry) => (entry.path === path ? "" : entry.path),
          cell: (entry) => (entry.path === path ? "Set here" : <span class="muted">Inherited from {entry.path}</span>),
        }
      : { title: "Propagates", optional: true, cell: ({ propagate }) => (propagate ? "Yes" : "No") },
  ];
  const menu = (entry: AclEntry): MenuItem[] => [
    (!path || entry.path === path) &&
      mayGrant(entry.path) &&
      deleteItem(
        "this permission",
        `${entry.subject} loses the role ${entry.role} on ${entry.path}.${isOwn(entry) ? ` ${OWN}` : ""}`,
        () => update(entry, true),
        "Remove",
      ),
  ];
  const mayAdd = path
    ? mayGrant(path)
    : canSomewhere("/", "Permissions.Modify") ||
      Object.entries(DELEGATING).some(([root, privilege]) => canSomewhere(`/${root}`, privilege));
  const actions = (
    <>
      {!path && <Filter what="permissions" value={filter} onInput={setFilter} />}
      {mayAdd && <AddButton dialog={(close) => <GrantDialog path={path} close={close} />}>Add permission</AddButton>}
    </>
  );
  const empty = (
    <Empty title={filter ? "No permissions match" : "No permissions"} icon="lock">
      A permission grants a role to a user, a group or an API token. root@pam needs none.
    </Empty>
  );
  return (
    <Card title="Permissions" flush actions={actions}>
      <Loaded query={query}>
        {([{ entries }, { pools: all }]) => {
          const owning = all.filter(
            (pool) =>
              pool.guests.some((vmid) => `/vms/${vmid}` === path) ||
              pool.storages.some((name) => `/storage/${name}` === path),
          );
          const objects = [path, ...owning.map(({ id }) => `/pool/${id}`)];
          const applies = (entry: AclEntry) =>
            objects.some(
              (object) =>
                !object ||
                object === entry.path ||
                (entry.propagate && (entry.path === "/" || object.startsWith(`${entry.path}/`))),
            );
          const rows = entries.filter(
            (entry) =>
              applies(entry) &&
              `${entry.path} ${entry.subject} ${entry.role}`.toLowerCase().includes(filter.trim().toLowerCase()),
          );
          const key = (entry: AclEntry) => `${entry.role} of ${entry.type} ${entry.subject} on ${entry.path}`;
          return (
            <Table
              label="Permissions"
              rows={rows}
              rowKey={key}
              columns={columns}
              sort={path ? "Source" : "Path"}
              menu={menu}
              empty={empty}
            />
          );
        }}
      </Loaded>
    </Card>
  );
}
