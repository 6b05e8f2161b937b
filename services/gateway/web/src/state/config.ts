// Notifies views of changes in the config store, from one stream.
import { Change_Kind, ConfigService } from "../../gen/quorate/config/v1/config_pb.js";
import { client } from "../api/client.js";
import { follow } from "./connection.js";

const listeners = new Set<{ prefixes: string[]; changed: () => void }>();

/** Calls `changed` when a file under one of the prefixes may have changed. Returns the function that unsubscribes. */
export function onConfigChange(prefixes: string[], changed: () => void): () => void {
  const listener = { prefixes, changed };
  listeners.add(listener);
  return () => void listeners.delete(listener);
}

/** Watches the store until `stop` aborts. */
export function watchConfig(stop: AbortSignal): void {
  let mayHaveMissed = true;
  const open = (signal: AbortSignal) => {
    mayHaveMissed = true;
    return client(ConfigService).watch({}, { signal });
  };
  void follow(stop, open, ({ changes }) => {
    const all = mayHaveMissed || changes.some(({ kind }) => kind === Change_Kind.RELOADED);
    mayHaveMissed = false;
    const paths = changes.flatMap(({ entry, oldPath }) => [entry?.path ?? "", oldPath]);
    for (const { prefixes, changed } of listeners) {
      if (all || paths.some((path) => prefixes.some((prefix) => path.startsWith(prefix)))) changed();
    }
  });
}
