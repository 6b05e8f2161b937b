// Access control: one tab each for users, groups, API tokens, roles, permissions and pools.
import { href, route } from "../state/router.js";
import { Tabs } from "../ui/index.js";
import { Groups } from "./groups.js";
import { Permissions } from "./permissions.js";
import { Pools } from "./pool.js";
import { Roles } from "./roles.js";
import { Tokens } from "./tokens.js";
import { Users } from "./users.js";

const USERS = { id: "users", label: "Users", view: <Users /> };
const TABS = [
  USERS,
  { id: "groups", label: "Groups", view: <Groups /> },
  { id: "tokens", label: "API tokens", view: <Tokens /> },
  { id: "roles", label: "Roles", view: <Roles /> },
  { id: "permissions", label: "Permissions", view: <Permissions /> },
  { id: "pools", label: "Pools", view: <Pools /> },
];

/** The view. */
export function Access() {
  const current = TABS.find(({ id }) => id === route.value.rest[0]) ?? USERS;
  return (
    <div class="stack">
      <Tabs
        label="Access control"
        tabs={TABS.map((tab) => ({ label: tab.label, href: href.sub(tab.id), current: tab === current }))}
      />
      {current.view}
    </div>
  );
}
