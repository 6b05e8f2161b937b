// One file of the tree: reading, changing it if nobody else has meanwhile, and what it was before.
import { useEffect, useRef, useState } from "preact/hooks";

import type { Entry } from "../gen/quorate/config/v1/config_pb.js";
import { READ, config, isMissing, isStale, said } from "./api.js";
import { Changes } from "./changes.js";
import { bytes, millis } from "./format.js";
import { readOnly, treeVersion } from "./live.js";
import { Past } from "./past.js";
import { Act, Confirm, Dialog, Empty, Panel, Since, State, tell } from "./parts.js";

/** A file as it was read; `text` is `undefined` for what is no text. */
interface Read {
  entry: Entry;
  text: string | undefined;
}

/** The text of a file; nothing for what is no UTF-8. */
export function textOf(content: Uint8Array): string | undefined {
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(content);
  } catch {
    return undefined;
  }
}

async function read(path: string): Promise<Read> {
  const { entry, content } = await config.get({ path }, { timeoutMs: READ });
  return { entry: entry!, text: textOf(content) };
}

/** Text that is being changed, and the version it began with. */
function Editor(props: { base: Read; done: () => void; saved: () => void }) {
  const { base } = props;
  const area = useRef<HTMLTextAreaElement>(null);
  // Somebody else's text, if it came in between.
  const [theirs, setTheirs] = useState<Read>();
  useEffect(() => area.current?.focus(), []);
  const save = async () => {
    const content = new TextEncoder().encode(area.current?.value);
    const expectedVersion = (theirs ?? base).entry.version;
    try {
      await config.put({ path: base.entry.path, content, expectedVersion }, { timeoutMs: 30_000 });
      tell(`${base.entry.path} was saved.`);
      props.saved();
    } catch (error) {
      if (!isStale(error)) throw error;
      setTheirs(await read(base.entry.path));
    }
  };
  return (
    <div class="editor">
      {theirs && (
        <div class="conflict" role="alert">
          <State tone="warn">This file was modified while you were editing it, so your text was not saved. The other changes:</State>
          <Changes before={base.text ?? ""} after={theirs.text ?? ""} />
          <p>Merge them into your text below. Saving overwrites the other version.</p>
        </div>
      )}
      <textarea ref={area} spellcheck={false} aria-label={`Content of ${base.entry.path}`} defaultValue={base.text} />
      <footer>
        <button type="button" class="plain" onClick={props.done}>
          Cancel
        </button>
        <Act kind="primary" run={save} off={readOnly.value}>
          {theirs ? "Overwrite" : "Save"}
        </Act>
      </footer>
    </div>
  );
}

/** A file that is not there yet. */
export function NewFile({ done }: { done: (path: string) => void }) {
  const [problem, setProblem] = useState("");
  const make = async (event: SubmitEvent) => {
    event.preventDefault();
    const path = String(new FormData(event.currentTarget as HTMLFormElement).get("path")).replace(/^\/+/, "");
    try {
      await config.put({ path, expectedVersion: 0n, makeParents: true }, { timeoutMs: 30_000 });
      done(path);
    } catch (error) {
      setProblem(isStale(error) ? `File '${path}' already exists.` : said(error));
    }
  };
  return (
    <Dialog title="New file" close={() => done("")}>
      <form onSubmit={(event) => void make(event)}>
        <label>
          Path
          <input name="path" placeholder="notes/README" required autocomplete="off" autocapitalize="off" spellcheck={false} />
        </label>
        <p class="refusal" role="alert">
          {problem}
        </p>
        <footer>
          <button type="button" class="plain" onClick={() => done("")}>
            Cancel
          </button>
          <button class="primary">Create</button>
        </footer>
      </form>
    </Dialog>
  );
}

/** A file with its history. */
export function File({ path }: { path: string }) {
  const [found, setFound] = useState<Read | string>();
  const [edited, setEdited] = useState<Read>();
  const [past, setPast] = useState(false);
  const [doomed, setDoomed] = useState(false);
  const version = treeVersion.value;
  const look = () =>
    read(path).then(setFound, (error: unknown) => setFound(isMissing(error) ? "This file does not exist." : said(error)));
  useEffect(() => void look(), [path, version]);
  const file = typeof found === "object" ? found : undefined;
  const buttons = (
    <span>
      <button type="button" class="plain" aria-pressed={past} onClick={() => setPast(!past)}>
        History
      </button>
      {file?.text !== undefined && !edited && (
        <Act run={async () => setEdited(file)} off={readOnly.value}>
          Edit
        </Act>
      )}
      {file && !edited && (
        <Act run={async () => setDoomed(true)} off={readOnly.value}>
          Delete
        </Act>
      )}
    </span>
  );
  return (
    <Panel title={path} aside={buttons}>
      {file && (
        <p class="about faint">
          {bytes(file.entry.size)}, version {String(file.entry.version)}, modified <Since ms={millis(file.entry.modified)} />
        </p>
      )}
      {typeof found === "string" && <Empty>{found}</Empty>}
      {doomed && file && (
        <Confirm
          title={`Delete ${path}?`}
          action="Delete"
          run={() => config.delete({ path, expectedVersion: file.entry.version }, { timeoutMs: 30_000 })}
          close={() => setDoomed(false)}
        >
          <p>The file is deleted on all nodes. It can be restored from its history.</p>
        </Confirm>
      )}
      {past && <Past path={path} />}
      {edited ? (
        <Editor base={edited} done={() => setEdited(undefined)} saved={() => (setEdited(undefined), void look())} />
      ) : (
        !past && file && (file.text === undefined ? <Empty>Binary file (not valid UTF-8).</Empty> : <pre tabIndex={0}>{file.text || " "}</pre>)
      )}
    </Panel>
  );
}
