// The bar at the top: quorum, search, and the create and user menus.
import { silentSince } from "../state/connection.js";
import { narrow } from "../state/preferences.js";
import { missing, votes } from "../state/quorum.js";
import { href } from "../state/router.js";
import { lastUser, logOut, session } from "../state/session.js";
import { theme } from "../state/theme.js";
import { Button } from "../ui/button.js";
import { count } from "../ui/format.js";
import { Icon, Mark } from "../ui/icon.js";
import { Menu, type MenuItem } from "../ui/menu.js";
import { Status } from "../ui/parts.js";
import { createItems } from "./create.js";
import { openSearch } from "./search.js";

function Quorum() {
  const status = votes.value;
  if (silentSince.value) return <Status tone="bad">Not responding</Status>;
  if (!status) return null;
  const tone = status.quorate ? (missing(status).length ? "warn" : "good") : "bad";
  return (
    <a class="quorum" href={href.cluster()}>
      {status.ringPresent ? (
        <Status tone={tone}>
          {status.quorate ? "Quorate" : "No quorum"}
          <span class="muted wide-only">
            {status.totalVotes} of {count(status.expectedVotes, "vote")}
          </span>
        </Status>
      ) : (
        <Status tone={session.value?.cluster ? "bad" : "off"}>
          {session.value?.cluster ? "No ring" : "Standalone"}
        </Status>
      )}
    </a>
  );
}

const THEMES = [
  ["system", "System theme", "monitor"],
  ["light", "Light theme", "sun"],
  ["dark", "Dark theme", "moon"],
] as const;

function UserMenu() {
  const choose = (value: typeof theme.value) => () => {
    theme.value = value;
  };
  const items: MenuItem[] = [
    { label: "My account", icon: "user", href: href.account() },
    "-",
    ...THEMES.map(([value, label, icon]) => ({ label, icon, checked: theme.value === value, run: choose(value) })),
    "-",
    { label: "Licenses", icon: "file", run: () => open("/licences.txt", "_blank", "noopener") },
    { label: "Log out", icon: "logout", run: logOut },
  ];
  return <Menu kind="ghost" icon="user" label={lastUser.value} iconOnly={narrow.value} items={items} />;
}

/** The header. On phones, it has the button that opens the tree. */
export function Header({ treeOpen, toggleTree }: { treeOpen: boolean; toggleTree: () => void }) {
  return (
    <header class="top">
      {narrow.value && <Button kind="ghost" icon="menu" label="Resources" pressed={treeOpen} onClick={toggleTree} />}
      <a class="brand" href={href.cluster()} aria-label="Quorate">
        <Mark />
        <span class="wide-only">Quorate</span>
      </a>
      {narrow.value ? (
        <Button kind="ghost" icon="search" label="Search" onClick={openSearch} />
      ) : (
        <button type="button" class="search-button" aria-keyshortcuts="Control+K /" onClick={openSearch}>
          <Icon name="search" />
          <span class="spacer">Search</span>
          <span aria-hidden="true">
            <kbd>Ctrl K</kbd>
          </span>
        </button>
      )}
      <span class="spacer" />
      <Quorum />
      <span class="muted served-by">via {session.value?.node}</span>
      <Menu icon="plus" label="Create" iconOnly={narrow.value} items={createItems()} />
      <UserMenu />
    </header>
  );
}
