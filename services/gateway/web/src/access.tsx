// Who may come in: users of this page, and nodes with a join token.
import { useEffect, useState } from "preact/hooks";

import { Role, type User } from "../gen/quorate/gateway/v1/access_pb.js";
import type { Token } from "../gen/quorate/gateway/v1/gateway_pb.js";
import { READ, access, cluster, said } from "./api.js";
import { lasting, millis, when } from "./format.js";
import { readOnly, treeVersion } from "./live.js";
import { Act, Confirm, Copy, Dialog, Empty, Panel, State, tell } from "./parts.js";
import { session } from "./session.js";

const ROLES: Record<Role, string> = {
  [Role.UNSPECIFIED]: "None",
  [Role.AUDITOR]: "Auditor (read-only)",
  [Role.ADMINISTRATOR]: "Administrator",
};

function Edit({ user, close, done }: { user: User | undefined; close: () => void; done: () => Promise<void> }) {
  const [problem, setProblem] = useState("");
  const submit = async (event: SubmitEvent) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget as HTMLFormElement);
    const name = user?.name ?? String(form.get("name"));
    const wanted = { name, role: Number(form.get("role")) as Role, password: String(form.get("password")) };
    try {
      const answer = await access.setUser(wanted, { timeoutMs: 30_000 });
      tell(`${answer.user?.name} was saved.`);
      await done();
      close();
    } catch (error) {
      setProblem(said(error));
    }
  };
  return (
    <Dialog title={user ? `Edit ${user.name}` : "Add a user"} close={close}>
      <form onSubmit={(event) => void submit(event)}>
        {!user && (
          <label>
            Name
            <input name="name" placeholder="alice" required autocomplete="off" autocapitalize="off" spellcheck={false} />
          </label>
        )}
        <label>
          Role
          <select name="role" defaultValue={String(user?.role || Role.AUDITOR)}>
            <option value={Role.AUDITOR}>Auditor (read-only)</option>
            <option value={Role.ADMINISTRATOR}>Administrator</option>
          </select>
        </label>
        <label>
          {user ? "New password (leave empty to keep it)" : "Password"}
          <input name="password" type="password" minLength={8} maxLength={64} required={!user} autocomplete="new-password" />
        </label>
        <p class="refusal" role="alert">
          {problem}
        </p>
        <footer>
          <button type="button" class="plain" onClick={close}>
            Cancel
          </button>
          <button class="primary">{user ? "Save" : "Add"}</button>
        </footer>
      </form>
    </Dialog>
  );
}

function Users() {
  const [users, setUsers] = useState<User[] | string>();
  const [edited, setEdited] = useState<User | "new">();
  const [removed, setRemoved] = useState<User>();
  const ask = async () => {
    const answer = access.listUsers({}, { timeoutMs: READ });
    setUsers(await answer.then(({ users }) => users, (error: unknown) => said(error)));
  };
  useEffect(() => void ask(), []);
  const known = Array.isArray(users) ? users : [];
  return (
    <Panel title="Users" aside={<Act run={async () => setEdited("new")} off={readOnly.value}>Add a user</Act>}>
      {typeof users === "string" && <Empty>{users}</Empty>}
      {users && known.length === 0 && <Empty>No users. To log in without a password, run <code>pvecm web</code> on a node.</Empty>}
      {known.length > 0 && (
        <div class="scroll">
          <table>
            <thead>
              <tr>
                <th>Name</th>
                <th>Role</th>
                <th>Login</th>
                <th>
                  <span class="hidden">Actions</span>
                </th>
              </tr>
            </thead>
            <tbody>
              {known.map((user) => (
                <tr key={user.name}>
                  <th scope="row">{user.name}</th>
                  <td>{ROLES[user.role]}</td>
                  <td>
                    {user.restriction ? (
                      <span title={user.restriction}>
                        <State tone="off">Denied: see pvecm user list</State>
                      </span>
                    ) : user.enabled && user.hasPassword && user.role ? (
                      <State tone="good">Password</State>
                    ) : (
                      <State tone="off">{!user.enabled ? "Disabled" : user.hasPassword ? "No role" : "No password"}</State>
                    )}
                  </td>
                  <td class="actions">
                    {user.name.endsWith("@pve") && (
                      <>
                        <Act run={async () => setEdited(user)} off={readOnly.value}>Edit</Act>
                        <Act run={async () => setRemoved(user)} off={readOnly.value}>Remove</Act>
                      </>
                    )}
                  </td>
                </tr>
              ))}
            </tbody>
          </table>
        </div>
      )}
      {edited && <Edit user={edited === "new" ? undefined : edited} close={() => setEdited(undefined)} done={ask} />}
      {removed && (
        <Confirm
          title={`Remove ${removed.name}?`}
          action="Remove"
          run={() => access.deleteUser({ name: removed.name }, { timeoutMs: READ }).then(ask)}
          close={() => setRemoved(undefined)}
        >
          <p>The user's sessions are revoked on all nodes.</p>
        </Confirm>
      )}
    </Panel>
  );
}

function Tokens() {
  const [tokens, setTokens] = useState<Token[]>([]);
  const ask = async () => setTokens((await cluster.listTokens({}, { timeoutMs: READ })).tokens);
  useEffect(() => void ask().catch(() => {}), [treeVersion.value]);
  return (
    <Panel title="Join tokens">
      <div class="how">
        <p>A node joins with a single-use token. Create one in a shell on a cluster node:</p>
        <Copy text="pvecm token create" />
      </div>
      {tokens.length === 0 && <Empty>No active join tokens.</Empty>}
      {tokens.length > 0 && (
        <div class="scroll">
          <table>
            <thead>
              <tr>
                <th>ID</th>
                <th>Node</th>
                <th>Issued by</th>
                <th>Expires</th>
                <th>
                  <span class="hidden">Actions</span>
                </th>
              </tr>
            </thead>
            <tbody>
              {tokens.map((token) => (
                <tr key={token.tokenId}>
                  <th scope="row">
                    <code>{token.tokenId}</code>
                  </th>
                  <td data-of="Node">{token.nodeName || "any node"}</td>
                  <td data-of="Issued by">{token.issuedBy}</td>
                  <td data-of="Expires">
                    {when(millis(token.expires))} <span class="faint">(in {lasting(millis(token.expires) - Date.now())})</span>
                  </td>
                  <td class="actions">
                    <Act run={() => cluster.revokeToken({ tokenId: token.tokenId }, { timeoutMs: READ })} off={readOnly.value}>
                      Revoke
                    </Act>
                  </td>
                </tr>
              ))}
            </tbody>
          </table>
        </div>
      )}
    </Panel>
  );
}

function Sessions() {
  const [asked, setAsked] = useState(false);
  return (
    <Panel title="Sessions">
      <p class="empty">
        Your session expires at {when(millis(session.value?.expires))} and is renewed while this page is open. It is valid on every node, in this browser only.{" "}
        <Act run={async () => setAsked(true)} off={readOnly.value}>End all sessions</Act>
      </p>
      {asked && (
        <Confirm title="End all sessions?" action="End sessions" run={() => access.endSessions({}, { timeoutMs: READ })} close={() => setAsked(false)}>
          <p>All users, including you, must log in again.</p>
        </Confirm>
      )}
    </Panel>
  );
}

/** The view. */
export function Access() {
  return (
    <div class="stack">
      <Users />
      <Tokens />
      <Sessions />
    </div>
  );
}
