// What a file was before: who changed it when, and in which lines.
import { useEffect, useState } from "preact/hooks";

import { type FileVersion, FileVersion_Kind as Kind } from "../gen/quorate/config/v1/history_pb.js";
import { READ, history, said } from "./api.js";
import { Changes } from "./changes.js";
import { textOf } from "./file.js";
import { millis, when } from "./format.js";
import { treeVersion } from "./live.js";
import { Empty } from "./parts.js";

const KINDS: Partial<Record<Kind, string>> = {
  [Kind.CREATED]: "created",
  [Kind.WRITTEN]: "modified",
  [Kind.MOVED_HERE]: "moved here",
  [Kind.MOVED_AWAY]: "moved away",
  [Kind.DELETED]: "deleted",
  [Kind.FOUND]: "first recorded",
};

async function contentOf(version: FileVersion | undefined): Promise<string> {
  if (!version?.contentKept) return "";
  const { content } = await history.getVersion({ path: version.path, version: version.version }, { timeoutMs: READ });
  return textOf(content) ?? "(binary file)";
}

function Step({ versions, index }: { versions: FileVersion[]; index: number }) {
  const [texts, setTexts] = useState<[string, string] | string>();
  useEffect(() => {
    let current = true;
    const both = Promise.all([contentOf(versions[index + 1]), contentOf(versions[index])]);
    void both.then(
      (found) => current && setTexts(found),
      (error: unknown) => current && setTexts(said(error)),
    );
    return () => void (current = false);
  }, [versions, index]);
  if (typeof texts === "string") return <Empty>{texts}</Empty>;
  return texts ? <Changes before={texts[0]} after={texts[1]} /> : null;
}

/** The versions of a path, the newest first; one of them with its changes. */
export function Past({ path }: { path: string }) {
  const [versions, setVersions] = useState<FileVersion[] | string>();
  const [chosen, setChosen] = useState<bigint>();
  useEffect(() => {
    const asked = history.listVersions({ path }, { timeoutMs: READ });
    void asked.then(
      (answer) => setVersions(answer.versions),
      (error: unknown) => setVersions(said(error)),
    );
  }, [path, treeVersion.value]);
  if (typeof versions === "string") return <Empty>{versions}</Empty>;
  if (!versions) return null;
  const at = Math.max(0, versions.findIndex((version) => version.version === chosen));
  return (
    <div class="past">
      <ol aria-label="Versions">
        {versions.map((version, index) => (
          <li key={String(version.version)}>
            <button type="button" aria-pressed={index === at} onClick={() => setChosen(version.version)}>
              <span>{when(millis(version.modified))}</span> <span class="faint">{KINDS[version.kind]}</span>
              <br />
              <span class="faint">{version.caller || (version.writer ? `node ${version.writer}` : "")}</span>
            </button>
          </li>
        ))}
      </ol>
      <Step versions={versions} index={at} />
    </div>
  );
}
