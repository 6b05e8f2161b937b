// The earlier versions of a file: who changed which lines, and when.
import { useState } from "preact/hooks";

import { type FileVersion, HistoryService, FileVersion_Kind as Kind } from "../../gen/quorate/config/v1/history_pb.js";
import { client } from "../api/client.js";
import { isMissing } from "../api/errors.js";
import { readOnly } from "../state/quorum.js";
import { Button, Empty, Loaded, millis, useQuery, when } from "../ui/index.js";
import { Changes } from "./changes.js";
import { textOf } from "./store.js";

const KINDS: Partial<Record<Kind, string>> = {
  [Kind.CREATED]: "created",
  [Kind.WRITTEN]: "modified",
  [Kind.MOVED_HERE]: "moved here",
  [Kind.MOVED_AWAY]: "moved away",
  [Kind.DELETED]: "deleted",
  [Kind.FOUND]: "first recorded",
};

const isAbsent = ({ kind }: FileVersion) => kind === Kind.DELETED || kind === Kind.MOVED_AWAY;

/** The text of a version: empty if there was no file, `undefined` if it is binary or no longer kept. */
async function textAt(version: FileVersion | undefined, signal: AbortSignal): Promise<string | undefined> {
  if (!version || isAbsent(version)) return "";
  if (!version.contentKept) return undefined;
  return textOf(
    (await client(HistoryService).getVersion({ path: version.path, version: version.version }, { signal })).content,
  );
}

type Restore = ((text: string) => void) | undefined;

function Step({
  version,
  previous,
  restore,
}: {
  version: FileVersion;
  previous: FileVersion | undefined;
  restore: Restore;
}) {
  const query = useQuery(
    (signal) => Promise.all([textAt(previous, signal), textAt(version, signal)]),
    [version.version],
  );
  return (
    <Loaded query={query}>
      {([before, after]) => (
        <div class="stack">
          <div class="row">
            <span class="muted spacer">
              Version {String(version.version)}
              {version.otherPath && `, ${KINDS[version.kind]} (${version.otherPath})`}
            </span>
            {restore && after !== undefined && !isAbsent(version) && (
              <Button small icon="undo" disabled={readOnly.value} onClick={() => restore(after)}>
                Restore this version
              </Button>
            )}
          </div>
          {after === undefined ? (
            <p class="muted">This version is binary, or its content is no longer kept.</p>
          ) : (
            <Changes before={before ?? ""} after={after} />
          )}
        </div>
      )}
    </Loaded>
  );
}

/** The versions of a path, newest first, and the changes of the selected one. */
export function History({ path, restore }: { path: string; restore: Restore }) {
  const [chosen, choose] = useState<bigint>();
  const load = (signal: AbortSignal) =>
    client(HistoryService)
      .listVersions({ path }, { signal })
      .then(
        ({ versions }) => versions,
        (error: unknown): FileVersion[] | Promise<never> => (isMissing(error) ? [] : Promise.reject(error)),
      );
  return (
    <Loaded query={useQuery(load, [path], { watch: path })}>
      {(versions) => {
        const index = Math.max(
          0,
          versions.findIndex(({ version }) => version === chosen),
        );
        const selected = versions[index];
        if (!selected) return <Empty title="No versions are kept" icon="history" />;
        return (
          <div class="files-history">
            <ol aria-label="Versions">
              {versions.map((one) => (
                <li key={String(one.version)}>
                  <button type="button" aria-pressed={one === selected} onClick={() => choose(one.version)}>
                    {when(millis(one.modified))} {KINDS[one.kind]}
                    <small class="muted">{one.caller || (one.writer ? `node ${one.writer}` : "")}</small>
                  </button>
                </li>
              ))}
            </ol>
            <Step version={selected} previous={versions[index + 1]} restore={index > 0 ? restore : undefined} />
          </div>
        );
      }}
    </Loaded>
  );
}
