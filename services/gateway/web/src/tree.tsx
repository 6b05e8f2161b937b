// The configuration tree: directories on the left, the file that the address names on the right.
import { useEffect, useMemo, useState } from "preact/hooks";

import { type Entry, EntryKind } from "../gen/quorate/config/v1/config_pb.js";
import { READ, config, said } from "./api.js";
import { File, NewFile } from "./file.js";
import { route } from "./frame.js";
import { readOnly, treeVersion } from "./live.js";
import { Act, Empty, Filter, Panel } from "./parts.js";

/** Most files that are listed when a filter is typed. */
const FOUND_MAX = 200;

/** Everything in the tree, by path. */
async function all(): Promise<Entry[]> {
  const entries: Entry[] = [];
  let pageToken = "";
  do {
    const page = await config.list({ recursive: true, pageSize: 10_000, pageToken }, { timeoutMs: READ });
    entries.push(...page.entries);
    pageToken = page.nextPageToken;
  } while (pageToken);
  return entries;
}

/** The address of a file's view. */
export function addressOf(path: string): string {
  return `#/tree/${path.split("/").map(encodeURIComponent).join("/")}`;
}

function Name({ entry, text, current }: { entry: Entry; text: string; current: string }) {
  return (
    <a href={addressOf(entry.path)} aria-current={entry.path === current ? "true" : undefined}>
      {text}
    </a>
  );
}

function Branch(props: { below: Map<string, Entry[]>; path: string; current: string }) {
  const entries = props.below.get(props.path) ?? [];
  return (
    <ul>
      {entries.map((entry) => {
        const name = entry.path.slice(entry.path.lastIndexOf("/") + 1);
        if (entry.kind !== EntryKind.DIRECTORY) {
          return (
            <li key={entry.path}>
              <Name entry={entry} text={name} current={props.current} />
            </li>
          );
        }
        return (
          <li key={entry.path}>
            <Directory {...props} path={entry.path} name={name} />
          </li>
        );
      })}
    </ul>
  );
}

function Directory(props: { below: Map<string, Entry[]>; path: string; name: string; current: string }) {
  const [open, setOpen] = useState(props.current.startsWith(`${props.path}/`));
  const size = props.below.get(props.path)?.length ?? 0;
  return (
    <details open={open} onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary>
        {props.name} <span class="faint">{size || ""}</span>
      </summary>
      {open && <Branch {...props} />}
    </details>
  );
}

/** The view. */
export function Tree() {
  const [entries, setEntries] = useState<Entry[] | string>([]);
  const [filter, setFilter] = useState("");
  const [making, setMaking] = useState(false);
  const made = (path: string) => {
    setMaking(false);
    if (path) location.hash = addressOf(path);
  };
  const current = route.value.slice(1).join("/");
  const version = treeVersion.value;
  useEffect(() => {
    // Changes come in bursts; one look after them is enough.
    const later = setTimeout(() => void all().then(setEntries, (error: unknown) => setEntries(said(error))), 100);
    return () => clearTimeout(later);
  }, [version]);
  const known = Array.isArray(entries) ? entries : [];
  const below = useMemo(() => {
    const below = new Map<string, Entry[]>();
    for (const entry of known) {
      const parent = entry.path.slice(0, Math.max(0, entry.path.lastIndexOf("/")));
      below.set(parent, [...(below.get(parent) ?? []), entry]);
    }
    // Directories first, as everywhere.
    for (const siblings of below.values()) siblings.sort((a, b) => b.kind - a.kind || (a.path < b.path ? -1 : 1));
    return below;
  }, [entries]);
  const found = filter ? known.filter(({ kind, path }) => kind === EntryKind.FILE && path.includes(filter)) : [];
  return (
    <div class="split tree">
      <Panel title="Files" aside={<Filter value={filter} set={setFilter} what="paths" />}>
        <div class="files">
          {typeof entries === "string" && <Empty>{entries}</Empty>}
          {filter ? (
            <ul>
              {found.slice(0, FOUND_MAX).map((entry) => (
                <li key={entry.path}>
                  <Name entry={entry} text={entry.path} current={current} />
                </li>
              ))}
            </ul>
          ) : (
            <Branch below={below} path="" current={current} />
          )}
          {filter && found.length === 0 && <Empty>No paths match "{filter}".</Empty>}
          {!filter && known.length > 0 && (
            <p class="new">
              <Act run={async () => setMaking(true)} off={readOnly.value}>New file</Act>
            </p>
          )}
          {making && <NewFile done={made} />}
        </div>
      </Panel>
      {current ? (
        <File key={current} path={current} />
      ) : (
        <Panel title="No file selected">
          <Empty>These files are replicated to every node and mounted at /etc/pve. Earlier versions are kept in the history.</Empty>
        </Panel>
      )}
    </div>
  );
}
