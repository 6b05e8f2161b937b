// Groups of users.
import type { Group } from "../../gen/quorate/access/v1/user_pb.js";
import { can } from "../state/permissions.js";
import {
  Card,
  ChecksField,
  type Column,
  Empty,
  FormDialog,
  Loaded,
  type MenuItem,
  Table,
  TextField,
  useForm,
} from "../ui/index.js";
import { change, mayManage, useAccess, userApi } from "./data.js";
import { AddButton, deleteItem, editItem } from "./parts.js";

const COLUMNS: Column<Group>[] = [
  { title: "Group", sort: ({ id }) => id, cell: ({ id }) => <strong>{id}</strong> },
  {
    title: "Members",
    sort: ({ members }) => members.length,
    cell: ({ members }) => members.join(", ") || <span class="muted">None</span>,
  },
  { title: "Comment", optional: true, cell: ({ comment }) => <span class="muted">{comment}</span> },
];

/** Joins and leaves a group. Membership is a setting of each user, so this takes one call per change. */
async function setMembers(group: string, wanted: string[], before: string[]): Promise<void> {
  for (const user of wanted.filter((one) => !before.includes(one))) {
    await change(userApi.updateUser({ user, settings: { groups: { names: [group] } }, appendGroups: true }));
  }
  for (const user of before.filter((one) => !wanted.includes(one))) {
    const names = (await userApi.listUsers({ id: user })).users[0]?.groups.filter((one) => one !== group) ?? [];
    await change(userApi.updateUser({ user, settings: { groups: { names } } }));
  }
}

function GroupDialog({ group, close }: { group?: Group; close: () => void }) {
  const users = useAccess((options) => userApi.listUsers({}, options)).data?.users.filter(mayManage) ?? [];
  const { id = "", comment = "", members = [] } = group ?? {};
  const form = useForm({
    initial: { id, comment, members, exists: Boolean(group) },
    fields: { ACCESS_ENTRY_EXISTS: "id" },
    async submit(values) {
      const request = { id: values.id.trim(), comment: values.comment };
      if (!values.exists) await change(userApi.createGroup(request));
      else if (!group || values.comment !== comment) await change(userApi.updateGroup(request));
      form.set("exists", true);
      await setMembers(request.id, values.members, members);
    },
  });
  return (
    <FormDialog
      title={group ? `Edit group ${id}` : "Add group"}
      form={form}
      close={close}
      action={group ? "Save" : "Add"}
    >
      {!group && <TextField form={form} name="id" label="Name" required disabled={form.values.exists} />}
      <TextField form={form} name="comment" label="Comment" />
      {users.length > 0 && (
        <ChecksField form={form} name="members" label="Members" options={users.map((user) => user.id)} />
      )}
    </FormDialog>
  );
}

function menu(group: Group): MenuItem[] {
  if (!can(`/access/groups/${group.id}`, "Group.Allocate")) return [];
  return [
    editItem((close) => <GroupDialog group={group} close={close} />),
    deleteItem(`group ${group.id}`, "Its members stay, but lose the permissions of the group.", () =>
      userApi.deleteGroup({ id: group.id }),
    ),
  ];
}

/** The view. */
export function Groups() {
  const query = useAccess((options) => userApi.listGroups({}, options));
  const empty = (
    <Empty title="No groups" icon="users">
      Grant a role to a group once, and every member has it.
    </Empty>
  );
  return (
    <Card
      title="Groups"
      flush
      actions={
        can("/access/groups", "Group.Allocate") && (
          <AddButton dialog={(close) => <GroupDialog close={close} />}>Add group</AddButton>
        )
      }
    >
      <Loaded query={query}>
        {({ groups }) => (
          <Table
            label="Groups"
            rows={groups}
            rowKey={({ id }) => id}
            columns={COLUMNS}
            sort="Group"
            menu={menu}
            wrap
            empty={empty}
          />
        )}
      </Loaded>
    </Card>
  );
}
