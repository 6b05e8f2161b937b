// HA's verdicts on all guests, which one poll keeps current for as long as a view shows any of them.
import { signal } from "@preact/signals";

import { HaService, type Protection } from "../../gen/quorate/ha/v1/ha_pb.js";
import { client } from "../api/client.js";
import { sleep } from "../state/connection.js";
import { session } from "../state/session.js";
import { vmidOf } from "./settings.js";

/** Milliseconds between two reads. */
const REFRESH = 3000;

type Verdicts = ReadonlyMap<number, Protection | undefined>;

let polling = new AbortController();

const verdicts = signal<Verdicts | undefined>(undefined, {
  watched() {
    polling = new AbortController();
    void poll(polling.signal);
  },
  unwatched: () => polling.abort(),
});

/** After a failure, every verdict is unknown, since the last one may no longer hold. */
async function read(signal: AbortSignal): Promise<Verdicts> {
  const status = await client(HaService)
    .getStatus({}, { signal, timeoutMs: 15_000 })
    .catch(() => undefined);
  return new Map(status?.services.map(({ sid, protection }) => [vmidOf(sid), protection]));
}

async function poll(stop: AbortSignal): Promise<void> {
  for (; !stop.aborted; await sleep(REFRESH, stop)) {
    if (document.hidden || !session.peek()) continue;
    const found = await read(stop);
    if (!stop.aborted) verdicts.value = found;
  }
  // The next view must not begin with old verdicts, unless it has taken over without a gap.
  if (polling.signal === stop) verdicts.value = undefined;
}

/** The verdict on a guest; undefined if it is no HA resource or the verdict is not known. */
export const protectionOf = ({ vmid, haState }: { vmid: number; haState: string }): Protection | undefined =>
  haState ? verdicts.value?.get(vmid) : undefined;
