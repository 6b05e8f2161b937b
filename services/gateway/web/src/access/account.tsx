// The user's own account: password, second factors, API tokens and permissions.
import { readOnly } from "../state/quorum.js";
import { lastUser } from "../state/session.js";
import { Button, Card, KeyValues, Loaded, Notice, openDialog } from "../ui/index.js";
import { dateOf, ROOT, useAccess, userApi } from "./data.js";
import { EffectivePermissions } from "./effective.js";
import { Factors } from "./factors.js";
import { Tokens } from "./tokens.js";
import { PasswordDialog } from "./user-dialog.js";

/** The view. */
export function Account() {
  const id = lastUser.value;
  const query = useAccess((options) => userApi.listUsers({ id }, options), [id]);
  return (
    <Loaded query={query}>
      {({ users: [user] }) => {
        if (!user) return null;
        const name = `${user.firstName} ${user.lastName}`.trim();
        const password = user.hasPassword && (
          <Button
            icon="key"
            disabled={readOnly.value}
            onClick={() => openDialog((close) => <PasswordDialog user={id} close={close} />)}
          >
            Change password
          </Button>
        );
        return (
          <div class="stack">
            {!user.hasPassword && id === ROOT && (
              <Notice title="root@pam has no password for the whole cluster.">
                For everyday logins, add a user with the role Administrator under Access, or run{" "}
                <code>pveum passwd root@pam</code> on a node.
              </Notice>
            )}
            <Card title="Profile" actions={password}>
              <KeyValues
                items={[
                  ["User", id],
                  name && ["Name", name],
                  user.email && ["E-mail", user.email],
                  ["Groups", user.groups.join(", ") || "None"],
                  ["Expires", dateOf(user.expires) || "Never"],
                ]}
              />
            </Card>
            <Factors user={id} />
            <Tokens user={id} />
            <Card title="Effective permissions" flush>
              <EffectivePermissions subject={id} />
            </Card>
          </div>
        );
      }}
    </Loaded>
  );
}
