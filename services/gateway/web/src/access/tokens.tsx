// API tokens: of all visible users, or of one.
import { useState } from "preact/hooks";

import type { CreateTokenResponse, Token } from "../../gen/quorate/access/v1/user_pb.js";
import { changedFields } from "../api/edits.js";
import { can } from "../state/permissions.js";
import { session } from "../state/session.js";
import {
  Button,
  Card,
  CheckField,
  type Column,
  Copy,
  Dialog,
  Empty,
  FormDialog,
  Loaded,
  type MenuItem,
  Notice,
  openDialog,
  SelectField,
  Status,
  Table,
  TextField,
  useForm,
} from "../ui/index.js";
import { change, dateOf, expiryOf, hasExpired, mayManage, ROOT, useAccess, userApi } from "./data.js";
import { EffectivePermissions } from "./effective.js";
import { AddButton, deleteItem, editItem } from "./parts.js";

const ownerOf = ({ id, name }: Token) => id.slice(0, -name.length - 1);

const COLUMNS: Column<Token>[] = [
  { title: "Token", sort: ({ id }) => id, cell: ({ id }) => <strong>{id}</strong> },
  {
    title: "Privileges",
    optional: true,
    cell: ({ separatePrivileges }) => (separatePrivileges ? "Separate" : "Those of its user"),
  },
  {
    title: "Expires",
    sort: ({ expires }) => dateOf(expires),
    cell: ({ expires }) => (hasExpired(expires) ? <Status tone="off">Expired</Status> : dateOf(expires) || "Never"),
  },
  { title: "Comment", optional: true, cell: ({ comment }) => <span class="muted">{comment}</span> },
];

function Secret({ created: { token, secret }, close }: { created: CreateTokenResponse; close: () => void }) {
  return (
    <Dialog
      title={`API token ${token?.id}`}
      close={close}
      wide
      footer={
        <Button kind="primary" onClick={close}>
          Done
        </Button>
      }
    >
      <Notice tone="warn">Copy the secret now: it cannot be shown again.</Notice>
      <strong>Secret</strong>
      <Copy text={secret} />
      <strong>HTTP header</strong>
      <Copy text={`Authorization: PVEAPIToken=${token?.id}=${secret}`} />
      {token?.separatePrivileges && (
        <p class="muted">The token has no privileges until it is granted a role under Permissions.</p>
      )}
    </Dialog>
  );
}

function TokenDialog({ token, owners = [], close }: { token?: Token; owners?: string[]; close: () => void }) {
  const [created, setCreated] = useState<CreateTokenResponse>();
  const { name = "", comment = "", separatePrivileges = true } = token ?? {};
  const initial = {
    user: token ? ownerOf(token) : (session.value?.user ?? ""),
    name,
    comment,
    separatePrivileges,
    expires: dateOf(token?.expires),
  };
  const form = useForm({
    initial,
    validate: ({ expires }) => ({
      expires:
        !token &&
        expires !== "" &&
        hasExpired(expiryOf(expires, "")) &&
        "Choose a later day: the token expires when that day begins.",
    }),
    fields: { ACCESS_ENTRY_EXISTS: "name" },
    async submit({ user, name, expires, ...rest }) {
      const settings = {
        ...(token ? changedFields(initial, rest) : rest),
        expires: expiryOf(expires, initial.expires),
      };
      const request = { user, name: name.trim(), settings };
      if (token) return change(userApi.updateToken(request));
      setCreated(await change(userApi.createToken(request)));
      return false;
    },
  });
  if (created) return <Secret created={created} close={close} />;
  return (
    <FormDialog
      title={token ? `Edit API token ${token.id}` : "Add API token"}
      form={form}
      close={close}
      action={token ? "Save" : "Add"}
    >
      {!token && <TextField form={form} name="name" label="Token name" placeholder="terraform" required />}
      {owners.length > 1 && <SelectField form={form} name="user" label="User" options={owners} />}
      <TextField form={form} name="comment" label="Comment" />
      <TextField form={form} name="expires" label="Expires" type="date" min="1970-01-03" hint="Empty: never." />
      <CheckField
        form={form}
        name="separatePrivileges"
        label="Separate privileges"
        hint="The token gets only the permissions granted to it, and never more than its user has."
      />
    </FormDialog>
  );
}

/** The card with the tokens of `user`, or of all users. */
export function Tokens({ user = "" }: { user?: string }) {
  const query = useAccess((options) => userApi.listUsers({ id: user }, options), [user]);
  const self = session.value?.user;
  const users = query.data?.users ?? [];
  const managed = new Set(users.filter((one) => one.id === self || mayManage(one)).map(({ id }) => id));
  const owners = [...managed].filter((id) => id !== ROOT || id === self);
  const menu = (token: Token): MenuItem[] => {
    const owner = ownerOf(token);
    const showPermissions = () =>
      openDialog((close) => (
        <Dialog title={`Permissions of ${token.id}`} close={close} wide>
          <EffectivePermissions subject={token.id} />
        </Dialog>
      ));
    return [
      owners.includes(owner) && editItem((close) => <TokenDialog token={token} close={close} />),
      (owner === self || can("/access", "Sys.Audit")) && {
        label: "Effective permissions",
        icon: "list",
        run: showPermissions,
      },
      managed.has(owner) &&
        deleteItem(
          `API token ${token.id}`,
          "Programs that use it lose access at once. Its permissions are deleted too.",
          () => userApi.deleteToken({ user: owner, name: token.name }),
          "Revoke",
        ),
    ];
  };
  const empty = (
    <Empty title="No API tokens" icon="key">
      A token lets a script or a tool call the API without a password, and can be revoked on its own.
    </Empty>
  );
  return (
    <Card
      title="API tokens"
      flush
      actions={
        <AddButton secondary={Boolean(user)} dialog={(close) => <TokenDialog owners={owners} close={close} />}>
          Add token
        </AddButton>
      }
    >
      <Loaded query={query}>
        {() => (
          <Table
            label="API tokens"
            rows={users.flatMap(({ tokens }) => tokens)}
            rowKey={({ id }) => id}
            columns={COLUMNS}
            sort="Token"
            menu={menu}
            empty={empty}
          />
        )}
      </Loaded>
    </Card>
  );
}
