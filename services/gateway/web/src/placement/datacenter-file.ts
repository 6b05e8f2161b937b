// Reads and writes datacenter.cfg.
import { ConfigService } from "../../gen/quorate/config/v1/config_pb.js";
import { client } from "../api/client.js";
import { readFile } from "../files/store.js";

/** Its path in the config store. */
export const DATACENTER = "datacenter.cfg";

/** Its text and version; empty and 0 if it does not exist. */
export async function readDatacenter(signal?: AbortSignal) {
  const file = await readFile(DATACENTER, signal);
  if (file && file.text === undefined) throw new Error(`${DATACENTER} is not valid UTF-8. Convert it first.`);
  return { text: file?.text ?? "", version: file?.entry.version ?? 0n };
}

/** Changes the latest text by compare-and-swap. */
export async function editDatacenter(edit: (text: string) => string): Promise<void> {
  const { text, version } = await readDatacenter();
  const edited = edit(text);
  if (edited === text) return;
  const content = new TextEncoder().encode(edited);
  await client(ConfigService).put({ path: DATACENTER, content, expectedVersion: version });
}
