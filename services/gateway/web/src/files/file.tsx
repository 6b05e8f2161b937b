// One file of the config store: its text, its editor and its history.
import { useEffect, useRef, useState } from "preact/hooks";

import { ConfigService } from "../../gen/quorate/config/v1/config_pb.js";
import { client } from "../api/client.js";
import { isStale } from "../api/errors.js";
import { readOnly } from "../state/quorum.js";
import {
  Button,
  bytes,
  Card,
  confirm,
  Empty,
  Form,
  Loaded,
  millis,
  Notice,
  type Query,
  Segmented,
  toast,
  useForm,
  useQuery,
  when,
} from "../ui/index.js";
import { Changes, scrollable } from "./changes.js";
import { History } from "./history.js";
import { type Draft, drafts, mayWrite, readFile, type StoredFile, setDraft } from "./store.js";

const VIEWS = [
  { value: "text", label: "Content" },
  { value: "history", label: "History" },
];

function write(path: string, text: string, expectedVersion: bigint) {
  return client(ConfigService).put(
    { path, content: new TextEncoder().encode(text), expectedVersion, makeParents: true },
    { timeoutMs: 30_000 },
  );
}

function Editor({ path, draft, query }: { path: string; draft: Draft; query: Query<StoredFile | null> }) {
  const area = useRef<HTMLTextAreaElement>(null);
  // The version for which a save was rejected; `null` if the file was deleted. Only this one can be overwritten.
  const [theirs, setTheirs] = useState<StoredFile | null>();
  useEffect(() => area.current?.focus(), []);
  const form = useForm({
    initial: {},
    async submit() {
      try {
        await write(path, draft.text, theirs === undefined ? draft.version : (theirs?.entry.version ?? 0n));
      } catch (error) {
        if (!isStale(error)) throw error;
        return setTheirs(await readFile(path));
      }
      toast(`${path} was saved.`);
      await query.reload();
      setDraft(path, undefined);
    },
  });
  const stored = query.data;
  const isOvertaken =
    !form.busy && (stored === null ? draft.version > 0n : (stored?.entry.version ?? 0n) > draft.version);
  // An editor without changes has nothing to lose, so it follows the file.
  const fresh = isOvertaken && draft.text === draft.base && theirs === undefined ? stored : undefined;
  useEffect(() => {
    if (fresh?.text !== undefined) setDraft(path, { version: fresh.entry.version, base: fresh.text, text: fresh.text });
  }, [fresh]);
  const other = isOvertaken && fresh?.text === undefined ? stored : theirs;
  return (
    <Form
      form={form}
      action={theirs === undefined ? "Save" : "Overwrite"}
      disabled={readOnly.value}
      actions={<Button onClick={() => setDraft(path, undefined)}>Discard</Button>}
    >
      {other !== undefined && (
        <div role="alert" class="stack">
          <Notice tone="warn" title={`The file was ${other ? "modified" : "deleted"} while you were editing it.`}>
            Your text is not saved. Merge these changes into it, then overwrite the other version.
          </Notice>
          <Changes before={draft.base} after={other?.text ?? ""} />
        </div>
      )}
      <textarea
        ref={area}
        class="mono files-editor"
        spellcheck={false}
        wrap="off"
        aria-label={`Content of ${path}`}
        value={draft.text}
        onInput={(event) => setDraft(path, { ...draft, text: event.currentTarget.value })}
      />
    </Form>
  );
}

function Text({ path, file }: { path: string; file: StoredFile | null }) {
  if (!file)
    return (
      <Empty title="This file does not exist" icon="file">
        If it was deleted, its history can restore it.
      </Empty>
    );
  const { entry, text } = file;
  return (
    <div class="stack">
      <p class="muted">{`${bytes(entry.size)}, version ${entry.version}, modified ${when(millis(entry.modified))}`}</p>
      {text ? (
        <pre class="code files-text" {...scrollable(`Content of ${path}`)}>
          {text}
        </pre>
      ) : (
        <Empty title={text === undefined ? "This file is not UTF-8 text" : "This file is empty"} icon="file" />
      )}
    </div>
  );
}

/** The card of a file. */
export function FileView({ path }: { path: string }) {
  const query = useQuery((signal) => readFile(path, signal), [path], { watch: path });
  const [view, setView] = useState("text");
  const file = query.data;
  const draft = drafts.value.get(path);
  const isWritable = mayWrite(path);
  const version = file?.entry.version ?? 0n;

  const restore = (text: string) =>
    confirm({
      title: `Restore ${path}?`,
      body: <Changes before={file?.text ?? ""} after={text} />,
      action: "Restore",
      async run() {
        await write(path, text, version);
        toast(`${path} was restored.`);
        setView("text");
      },
    });
  const remove = () =>
    confirm({
      title: `Delete ${path}?`,
      body: "The file is deleted on all nodes. Its history can restore it.",
      action: "Delete",
      danger: true,
      typed: path.startsWith("notes/") ? undefined : path.split("/").at(-1),
      run: () => client(ConfigService).delete({ path, expectedVersion: version }, { timeoutMs: 30_000 }),
    });
  const edit = (text: string) => {
    setDraft(path, { version, base: text, text });
    setView("text");
  };
  const text = file?.text;
  const actions = (
    <>
      <Segmented label="View" value={view} options={VIEWS} onChange={setView} />
      {isWritable && !draft && text !== undefined && (
        <Button icon="edit" disabled={readOnly.value} onClick={() => edit(text)}>
          Edit
        </Button>
      )}
      {isWritable && !draft && file && !/^(corosync\.conf|storage\.cfg)$|\/lxc\//.test(path) && (
        <Button icon="trash" label="Delete" disabled={readOnly.value} onClick={remove} />
      )}
    </>
  );
  return (
    <Card title={path} actions={actions}>
      {view === "history" ? (
        <History path={path} restore={isWritable && file !== undefined ? restore : undefined} />
      ) : draft ? (
        <Editor path={path} draft={draft} query={query} />
      ) : (
        <Loaded query={query}>{(found) => <Text path={path} file={found} />}</Loaded>
      )}
    </Card>
  );
}
