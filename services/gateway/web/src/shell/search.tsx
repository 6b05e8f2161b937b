// The keyboard search for guests, nodes, storages, pools, pages and commands.
import "./search.css";

import { useEffect, useMemo, useState } from "preact/hooks";

import { guests, nodes, pools, storages } from "../state/resources.js";
import { href, navigate } from "../state/router.js";
import { Dialog, openDialog } from "../ui/dialog.js";
import { Icon } from "../ui/icon.js";
import { Status, Tag } from "../ui/parts.js";
import { Empty } from "../ui/states.js";
import { createItems } from "./create.js";
import { type Description, describe } from "./describe.js";
import { guestFilter } from "./guest-filter.js";
import { CLUSTER_TABS } from "./routes.js";

type Result = Description & { run?: () => unknown };

const LIMIT = 40;

/** The best matches first: an exact name or VMID, then a prefix, then any other match. */
function search(input: string): Result[] {
  const query = input.trim().toLowerCase();
  const words = query.split(/\s+/);
  const rank = (...names: string[]) =>
    Math.min(...names.map((name) => (name.toLowerCase() === query ? 0 : name.toLowerCase().startsWith(query) ? 1 : 2)));
  const pages = CLUSTER_TABS.filter(({ show }) => show?.({}) ?? true).map(
    ({ id, label }): Result => ({ icon: "cluster", label, detail: "Page", href: href.cluster(id) }),
  );
  const commands = createItems().flatMap(({ disabled, ...command }): Result[] =>
    disabled ? [] : [{ ...command, detail: "Command" }],
  );
  const account: Result = {
    icon: "user",
    label: "My account",
    detail: "Password, TOTP and API tokens",
    href: href.account(),
  };
  if (!query) return [...commands, ...pages, account];

  const others = [
    ...[...nodes.value, ...pools.value, ...storages.value].map((item): Result => describe(item)),
    ...pages,
    ...commands,
    account,
  ]
    .filter(({ label, detail }) => words.every((word) => `${label} ${detail}`.toLowerCase().includes(word)))
    .map((result) => ({ rank: rank(result.label), result: () => result }));
  const matches = guests.value
    .filter(guestFilter(query))
    .map((guest) => ({ rank: rank(guest.name, `${guest.vmid}`), result: () => describe(guest) }));
  const best = [
    ...others.filter((other) => other.rank < 2),
    ...matches,
    ...others.filter((other) => other.rank === 2),
  ].sort((a, b) => a.rank - b.rank);
  const all: Result[] =
    matches.length > 1
      ? [{ icon: "list", label: `List the ${matches.length} matching guests`, href: href.cluster("guests", query) }]
      : [];
  return [...best.slice(0, LIMIT).map(({ result }) => result()), ...all];
}

function Search({ close }: { close: () => void }) {
  const [query, setQuery] = useState("");
  const [active, setActive] = useState(0);
  // The results do not move under the cursor when the store changes.
  const results = useMemo(() => search(query), [query]);
  useEffect(() => {
    document.getElementById(`result-${active}`)?.scrollIntoView({ block: "nearest" });
  }, [active, results]);

  const choose = (result: Result | undefined) => {
    if (!result) return;
    close();
    if (result.href) navigate(result.href);
    else result.run?.();
  };
  const pressed = (event: KeyboardEvent) => {
    const step = { ArrowDown: 1, ArrowUp: results.length - 1 }[event.key];
    if (event.key === "Enter") choose(results[active]);
    else if (step !== undefined && results.length) setActive((active + step) % results.length);
    else return;
    event.preventDefault();
  };
  const typed = (event: Event) => {
    setQuery((event.currentTarget as HTMLInputElement).value);
    setActive(0);
  };
  const found = results.length > 0;
  return (
    <Dialog title="Search" close={close}>
      <div class="search">
        <input
          type="text"
          role="combobox"
          aria-label="Search"
          aria-expanded={found}
          aria-controls={found ? "results" : undefined}
          aria-activedescendant={found ? `result-${active}` : undefined}
          aria-autocomplete="list"
          autocomplete="off"
          spellcheck={false}
          placeholder="Name, VMID, tag, node, storage or page"
          value={query}
          onInput={typed}
          onKeyDown={pressed}
        />
        {found ? (
          <div id="results" role="listbox" aria-label="Results">
            {results.map((result, index) => (
              <div
                key={result.href ?? result.label}
                id={`result-${index}`}
                role="option"
                tabIndex={-1}
                aria-selected={index === active}
                onClick={() => choose(result)}
                onKeyDown={pressed}
                onPointerMove={() => setActive(index)}
              >
                <Icon name={result.icon} />
                <span class="result-label">{result.label}</span>
                {result.tags?.slice(0, 2).map((tag) => (
                  <Tag key={tag} name={tag} />
                ))}
                <span class="spacer" />
                <span class="muted">{result.detail}</span>
                {result.status && (
                  <Status tone={result.status.tone}>
                    <span class="sr-only">{result.status.text}</span>
                  </Status>
                )}
              </div>
            ))}
          </div>
        ) : (
          <Empty icon="search" title="Nothing matches" />
        )}
      </div>
    </Dialog>
  );
}

/** Opens the search. */
export const openSearch = (): void => openDialog((close) => <Search close={close} />);

/** Opens the search on Ctrl+K, and on `/` outside of fields. Consoles keep their keys. */
export function searchShortcut(event: KeyboardEvent): void {
  const target = event.target as Element;
  if (event.defaultPrevented || event.altKey || document.querySelector(".dialog-layer, .logged-out")) return;
  if (target.closest(".console-viewer")) return;
  const withModifier = event.ctrlKey || event.metaKey;
  if (
    withModifier
      ? event.key !== "k"
      : event.key !== "/" || target.closest("input:not([type=checkbox]), textarea, select")
  )
    return;
  event.preventDefault();
  openSearch();
}
