// The list of users.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";

import type { AclEntry } from "../../gen/quorate/access/v1/permission_pb.js";
import type { User } from "../../gen/quorate/access/v1/user_pb.js";
import { AccessService } from "../../gen/quorate/gateway/v1/access_pb.js";
import { client } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { can, canSomewhere } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { renew, session } from "../state/session.js";
import {
  Button,
  Card,
  type Column,
  confirm,
  Dialog,
  Filter,
  Loaded,
  type MenuItem,
  openDialog,
  Status,
  Table,
  type Tone,
  toast,
} from "../ui/index.js";
import { dateOf, hasExpired, mayManage, PROVIDERS, permissionApi, ROOT, useAccess, userApi } from "./data.js";
import { EffectivePermissions } from "./effective.js";
import { Factors } from "./factors.js";
import { AddButton, deleteItem, editItem } from "./parts.js";
import { PasswordDialog, UserDialog } from "./user-dialog.js";

/** Whether an ACL entry gives the user, or one of its groups, a role with privileges. */
const hasRole = ({ id, groups }: User, acl: AclEntry[]) =>
  id === ROOT ||
  acl.some(
    ({ type, subject, role }) => role !== "NoAccess" && (type === "group" ? groups.includes(subject) : subject === id),
  );

/** `acl` is undefined unless all entries are known. */
function loginState(user: User, acl: AclEntry[] | undefined): [Tone, string] {
  const { enabled, expires, restriction, hasPassword, hasSecondFactor, realmType } = user;
  if (!enabled) return ["off", "Disabled"];
  if (hasExpired(expires)) return ["off", "Expired"];
  if (restriction) return ["bad", `Denied: ${sentence(restriction)}`];
  const method = hasPassword ? "Password" : PROVIDERS[realmType];
  if (!method) return ["off", realmType ? "No password" : "Unknown realm"];
  if (acl && !hasRole(user, acl)) return ["warn", "No role, so it cannot log in here"];
  return ["good", hasSecondFactor ? `${method} and second factor` : method];
}

const fullName = ({ firstName, lastName }: User) => `${firstName} ${lastName}`.trim();

const columns = (acl: AclEntry[] | undefined): Column<User>[] => [
  { title: "User", sort: ({ id }) => id, cell: ({ id }) => <strong>{id}</strong> },
  { title: "Name", optional: true, sort: fullName, cell: fullName },
  {
    title: "Login",
    sort: (user) => loginState(user, acl)[1],
    cell(user) {
      const [tone, text] = loginState(user, acl);
      return <Status tone={tone}>{text}</Status>;
    },
  },
  { title: "Groups", optional: true, cell: ({ groups }) => groups.join(", ") },
  {
    title: "Expires",
    optional: true,
    sort: ({ expires }) => dateOf(expires),
    cell: ({ expires }) => dateOf(expires) || "Never",
  },
  { title: "Comment", optional: true, cell: ({ comment }) => <span class="muted">{comment}</span> },
];

/** Asks before it ends the sessions of one user, or of all if `user` is empty. */
function endSessions(user: string): void {
  confirm({
    title: user ? `End all sessions of ${user}?` : "End all sessions?",
    body: `${user || "Every user, including you,"} must log in again. API tokens keep working.`,
    action: "End sessions",
    danger: true,
    async run() {
      await client(AccessService).endSessions({ user });
      toast("The sessions were ended.");
      void renew();
    },
  });
}

function menu(user: User): MenuItem[] {
  const { id } = user;
  const isSelf = id === session.value?.user;
  const isManaged = mayManage(user);
  const mayAllocate = isManaged && can(`/access/realm/${id.split("@").at(-1)}`, "Realm.AllocateUser");
  const hasPasswordRealm = id === ROOT ? isSelf && user.hasPassword : id.endsWith("@pve");
  const show = (title: string, content: ComponentChildren) => () =>
    openDialog((close) => (
      <Dialog title={title} close={close} wide>
        {content}
      </Dialog>
    ));
  return [
    isManaged && editItem((close) => <UserDialog user={user} close={close} />),
    hasPasswordRealm &&
      (isSelf || mayAllocate) && {
        label: "Set password",
        icon: "key",
        disabled: readOnly.value,
        run: () => openDialog((close) => <PasswordDialog user={id} close={close} />),
      },
    (isSelf || (isManaged && id !== ROOT)) && {
      label: "Second factors",
      icon: "shield",
      run: show(`Login of ${id}`, <Factors user={id} />),
    },
    (isSelf || can("/access", "Sys.Audit")) && {
      label: "Effective permissions",
      icon: "list",
      run: show(`Permissions of ${id}`, <EffectivePermissions subject={id} />),
    },
    isManaged && { label: "End sessions", icon: "logout", disabled: readOnly.value, run: () => endSessions(id) },
    mayAllocate &&
      id !== ROOT &&
      !isSelf &&
      deleteItem(
        `user ${id}`,
        "Its password, API tokens, second factors, permissions and sessions are deleted too.",
        () => userApi.deleteUser({ user: id }),
      ),
  ];
}

/** The view. */
export function Users() {
  const seesAcl = can("/access", "Sys.Audit");
  const query = useAccess(
    async (options) => {
      const [{ users }, acl] = await Promise.all([
        userApi.listUsers({}, options),
        seesAcl ? permissionApi.listAcl({}, options) : undefined,
      ]);
      return { users, acl: acl?.entries };
    },
    [seesAcl],
  );
  const [filter, setFilter] = useState("");
  const matches = (user: User) =>
    `${user.id} ${fullName(user)} ${user.email} ${user.groups} ${user.comment}`
      .toLowerCase()
      .includes(filter.trim().toLowerCase());
  const actions = (
    <>
      <Filter what="users" value={filter} onInput={setFilter} />
      {can("/", "Permissions.Modify") && (
        <Button disabled={readOnly.value} onClick={() => endSessions("")}>
          End all sessions
        </Button>
      )}
      {canSomewhere("/access/realm", "Realm.AllocateUser") && canSomewhere("/access/groups", "User.Modify") && (
        <AddButton dialog={(close) => <UserDialog close={close} />}>Add user</AddButton>
      )}
    </>
  );
  return (
    <Card title="Users" flush actions={actions}>
      <Loaded query={query}>
        {({ users, acl }) => (
          <Table
            label="Users"
            rows={users.filter(matches)}
            rowKey={({ id }) => id}
            columns={columns(acl)}
            sort="User"
            menu={menu}
            empty="No users match"
          />
        )}
      </Loaded>
    </Card>
  );
}
