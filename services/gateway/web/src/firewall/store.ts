// Reads and writes a firewall file. filterd validates every change before it is stored.
import { ConfigService } from "../../gen/quorate/config/v1/config_pb.js";
import { FirewallService, type Problem } from "../../gen/quorate/firewall/v1/firewall_pb.js";
import { client } from "../api/client.js";
import { isMissing, isStale } from "../api/errors.js";
import { type Edit, type FirewallFile, applyEdit, parseFile } from "./file.js";

/** The path of the cluster's file. */
export const CLUSTER_FILE = "firewall/cluster.fw";
/** Attempts of a change that races with other writes. */
const ATTEMPTS = 3;

/** A file with filterd's findings. */
export interface Checked {
  file: FirewallFile;
  problems: Problem[];
  macros: string[];
  clusterEnabled: boolean;
}

/** What the views of one file share. */
export interface Firewall extends Checked {
  kind: "cluster" | "node" | "guest";
  /** The cluster's file, for its names; `undefined` if the user may not read it. */
  cluster: FirewallFile | undefined;
  /** The NICs of a guest. */
  nics: string[];
  mayEdit: boolean;
  save: (edit: Edit) => Promise<void>;
}

function decode(content: Uint8Array, fatal: boolean): string {
  const [first, second] = content;
  const encoding =
    first === 0xff && second === 0xfe ? "utf-16le" : first === 0xfe && second === 0xff ? "utf-16be" : "utf-8";
  try {
    return new TextDecoder(encoding, { fatal }).decode(content);
  } catch {
    throw new Error("The file is not valid UTF-8, so a change here would damage its comments. Convert it first.");
  }
}

async function get(path: string, linearizable: boolean, signal?: AbortSignal) {
  try {
    const { content, entry } = await client(ConfigService).get({ path, linearizable }, { signal });
    return { content, version: entry?.version ?? 0n };
  } catch (error) {
    if (isMissing(error)) return { content: new Uint8Array(), version: 0n };
    throw error;
  }
}

/** Reads a file; a missing one is empty. */
export async function readFile(path: string, signal: AbortSignal): Promise<FirewallFile> {
  return parseFile(decode((await get(path, false, signal)).content, false));
}

/** Reads and validates a file. */
export async function readChecked(path: string, signal: AbortSignal): Promise<Checked> {
  const { content } = await get(path, false, signal);
  const { problems, macros, clusterEnabled } = await client(FirewallService).validate({ path, content }, { signal });
  return { file: parseFile(decode(content, false)), problems, macros, clusterEnabled };
}

/** A change that filterd would reject. */
export class Rejected extends Error {
  constructor(
    /** filterd's message. */
    readonly problem: string,
    /** The line that it is about. */
    readonly line: string,
  ) {
    super(`Not saved: the firewall would reject "${line}": ${problem.replace(/; add it to .*/, "")}.`);
  }
}

/** Applies an edit to the latest content. Throws `Rejected` if that adds an error; errors in other lines may stay. */
export async function saveEdit(path: string, edit: Edit): Promise<void> {
  const errorsOf = async (content: Uint8Array) =>
    (await client(FirewallService).validate({ path, content })).problems.filter(({ warning }) => !warning);
  for (let attempt = 1; ; attempt++) {
    const old = await get(path, true);
    const before = parseFile(decode(old.content, true));
    const text = applyEdit(before, edit);
    const content = new TextEncoder().encode(text);
    const errors = await errorsOf(content);
    if (errors.length) {
      const { lines } = parseFile(text);
      const known = (await errorsOf(old.content)).map(({ line }) => before.lines[line - 1]);
      for (const error of errors) {
        const at = known.indexOf(lines[error.line - 1]);
        if (at < 0) throw new Rejected(error.text, lines[error.line - 1]?.trim() ?? "the file");
        known.splice(at, 1);
      }
    }
    try {
      await client(ConfigService).put({ path, content, expectedVersion: old.version, makeParents: old.version === 0n });
      return;
    } catch (error) {
      if (!isStale(error) || attempt === ATTEMPTS) throw error;
    }
  }
}
