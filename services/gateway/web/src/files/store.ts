// Reading the config store, what a login may write, and unsaved edits.
import { signal } from "@preact/signals";

import { ConfigService, type Entry } from "../../gen/quorate/config/v1/config_pb.js";
import { client } from "../api/client.js";
import { isMissing } from "../api/errors.js";
import { can } from "../state/permissions.js";
import { href } from "../state/router.js";

/** A file as it was read; `text` is `undefined` if it is not UTF-8. */
export interface StoredFile {
  entry: Entry;
  text: string | undefined;
}

/** An unsaved edit, and the version and text that it started from. */
export interface Draft {
  version: bigint;
  base: string;
  text: string;
}

/** The open editors by path. They survive navigation. */
export const drafts = signal<ReadonlyMap<string, Draft>>(new Map());

/** Opens, updates or closes the editor of a path. */
export function setDraft(path: string, draft: Draft | undefined): void {
  const next = new Map(drafts.value);
  if (draft) next.set(path, draft);
  else next.delete(path);
  drafts.value = next;
}

addEventListener(
  "beforeunload",
  (event) => [...drafts.value.values()].some(({ base, text }) => base !== text) && event.preventDefault(),
);

/** The URL of a file. */
export const fileHref = (path: string) => href.cluster("files", ...path.split("/"));

/** The text of a file; `undefined` if it is not UTF-8. */
export function textOf(content: Uint8Array): string | undefined {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(content);
  } catch {
    return undefined;
  }
}

/** Reads a file; `null` if it does not exist. */
export async function readFile(path: string, signal?: AbortSignal): Promise<StoredFile | null> {
  try {
    const { entry, content } = await client(ConfigService).get({ path }, { signal });
    return entry ? { entry, text: textOf(content) } : null;
  } catch (error) {
    if (isMissing(error)) return null;
    throw error;
  }
}

/** Every entry that the user may see. */
export async function listAll(signal: AbortSignal): Promise<Entry[]> {
  const entries: Entry[] = [];
  let pageToken = "";
  do {
    const page = await client(ConfigService).list({ recursive: true, pageSize: 10_000, pageToken }, { signal });
    entries.push(...page.entries);
    pageToken = page.nextPageToken;
  } while (pageToken);
  return entries;
}

/** Whether to offer changes to a path; see "Files" in docs/reference/security.md. The store also validates the content. */
export function mayWrite(path: string): boolean {
  const [, vmid] = /^firewall\/(\d+)\.fw$/.exec(path) ?? [];
  const [, node] = /^nodes\/([^/]+)\/host\.fw$/.exec(path) ?? [];
  if (vmid) return can(`/vms/${vmid}`, "VM.Config.Network");
  if (node) return can(`/nodes/${node}`, "Sys.Modify");
  if (/^(user\.cfg|nodes\/[^/]+\/(qemu-server|lxc)\/\d+\.conf)$/.test(path)) return can("/", "Permissions.Modify");
  if (/^ha\/(resources|groups|rules)\.cfg$/.test(path)) return can("/", "Sys.Console");
  if (path === "storage.cfg") return can("/storage", "Datastore.Allocate");
  return /^(datacenter\.cfg|corosync\.conf|firewall\/cluster\.fw|notes\/.+)$/.test(path) && can("/", "Sys.Modify");
}
