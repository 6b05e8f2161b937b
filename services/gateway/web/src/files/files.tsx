// The config store: its directories, and the file that the URL names.
import "./files.css";

import { useEffect, useMemo, useState } from "preact/hooks";

import { type Entry, EntryKind } from "../../gen/quorate/config/v1/config_pb.js";
import { onConfigChange } from "../state/config.js";
import { readOnly } from "../state/quorum.js";
import { navigate, route } from "../state/router.js";
import {
  Badge,
  Button,
  Card,
  Empty,
  FieldError,
  Filter,
  FormDialog,
  Icon,
  Loaded,
  openDialog,
  TextField,
  useForm,
  useQuery,
} from "../ui/index.js";
import { FileView } from "./file.js";
import { drafts, fileHref, listAll, mayWrite, readFile, setDraft } from "./store.js";

/** The most files that a filter lists. */
const MATCHES_MAX = 200;
/** Changes come in bursts, so the list is read again at most this often, in milliseconds. */
const RELOAD_PAUSE = 700;

interface Tree {
  children: Map<string, Entry[]>;
  current: string;
}

function FileLink({ path, text, current }: { path: string; text: string; current: string }) {
  return (
    <a href={fileHref(path)} aria-current={path === current ? "page" : undefined}>
      <Icon name="file" />
      {text} {drafts.value.has(path) && <Badge tone="warn">editing</Badge>}
    </a>
  );
}

function Branch({ tree, path }: { tree: Tree; path: string }) {
  return (
    <ul>
      {tree.children.get(path)?.map((entry) => {
        const name = entry.path.slice(entry.path.lastIndexOf("/") + 1);
        return (
          <li key={name}>
            {entry.kind === EntryKind.DIRECTORY ? (
              <Directory tree={tree} path={entry.path} name={name} />
            ) : (
              <FileLink path={entry.path} text={name} current={tree.current} />
            )}
          </li>
        );
      })}
    </ul>
  );
}

function Directory({ tree, path, name }: { tree: Tree; path: string; name: string }) {
  const hasCurrent = tree.current.startsWith(`${path}/`);
  const [open, setOpen] = useState(hasCurrent);
  useEffect(() => void (hasCurrent && setOpen(true)), [hasCurrent]);
  return (
    <details open={open} onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary>
        <Icon name={open ? "chevron-down" : "chevron-right"} />
        {name} <span class="muted">{tree.children.get(path)?.length ?? 0}</span>
      </summary>
      {open && <Branch tree={tree} path={path} />}
    </details>
  );
}

function Browser({ entries, filter, current }: { entries: Entry[]; filter: string; current: string }) {
  const children = useMemo(() => {
    const byParent = new Map<string, Entry[]>();
    // The sort is stable, so entries stay sorted by path, with directories first.
    for (const entry of [...entries].sort((a, b) => b.kind - a.kind)) {
      const parent = entry.path.slice(0, Math.max(0, entry.path.lastIndexOf("/")));
      if (!byParent.get(parent)?.push(entry)) byParent.set(parent, [entry]);
    }
    return byParent;
  }, [entries]);
  if (entries.length === 0) return <Empty title="No files" />;
  if (!filter) return <Branch tree={{ children, current }} path="" />;
  const matches = entries.filter(({ kind, path }) => kind === EntryKind.FILE && path.toLowerCase().includes(filter));
  if (matches.length === 0) return <Empty title="No paths match" />;
  return (
    <ul>
      {matches.slice(0, MATCHES_MAX).map(({ path }) => (
        <li key={path}>
          <FileLink path={path} text={path} current={current} />
        </li>
      ))}
      {matches.length > MATCHES_MAX && <li class="muted">and {matches.length - MATCHES_MAX} more</li>}
    </ul>
  );
}

function NewFile({ close }: { close: () => void }) {
  const form = useForm({
    initial: { path: "notes/" },
    fields: () => "path",
    async submit(values) {
      const path = values.path.trim().replace(/^\/+/, "");
      if (!mayWrite(path))
        throw new FieldError("path", "Enter a path below notes/, or that of a configuration file that you may edit.");
      if (await readFile(path)) throw new FieldError("path", "This file already exists.");
      setDraft(path, { version: 0n, base: "", text: "" });
      navigate(fileHref(path));
    },
  });
  return (
    <FormDialog title="New file" form={form} close={close} action="Create">
      <TextField
        form={form}
        name="path"
        label="Path"
        hint="Such as notes/README or datacenter.cfg. The file exists once you save it."
        required
        mono
      />
    </FormDialog>
  );
}

/** The view. */
export function Files() {
  const [filter, setFilter] = useState("");
  const query = useQuery(listAll, []);
  useEffect(() => {
    let timer: number | undefined;
    const reload = () => {
      timer = undefined;
      void query.reload();
    };
    const unsubscribe = onConfigChange([""], () => (timer ??= setTimeout(reload, RELOAD_PAUSE)));
    return () => {
      unsubscribe();
      clearTimeout(timer);
    };
  }, []);
  const current = route.value.rest.join("/");
  const create = mayWrite("notes/README") && (
    <Button
      small
      icon="plus"
      disabled={readOnly.value}
      onClick={() => openDialog((close) => <NewFile close={close} />)}
    >
      New file
    </Button>
  );
  return (
    <div class="files">
      <Card title="/etc/pve" actions={create}>
        <Filter what="paths" value={filter} onInput={setFilter} />
        <nav class="files-tree" aria-label="Files">
          <Loaded query={query}>
            {(entries) => <Browser entries={entries} filter={filter.trim().toLowerCase()} current={current} />}
          </Loaded>
        </nav>
      </Card>
      {current ? (
        <FileView key={current} path={current} />
      ) : (
        <Card>
          <Empty title="Select a file" icon="history">
            These files are replicated to every node. Each has a history that shows who changed what, and can restore an
            earlier version. Secrets are hidden.
          </Empty>
        </Card>
      )}
    </div>
  );
}
