// Migration requests and their preflight checks.
import { useEffect, useMemo, useState } from "preact/hooks";

import { MigrationService } from "../../../gen/quorate/migration/v1/migration_pb.js";
import type { GuestResource } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../../api/client.js";
import { errorText, sentence } from "../../api/errors.js";
import { runBounded } from "./bounded.js";
import { GUEST_ERRORS } from "./rules.js";

/** Targets that are checked without being selected. */
const AUTOMATIC_CHECKS = 8;

/** The request to move a guest, running or not. HA keeps a guest's storages. */
export function migration(guest: GuestResource, target: string, targetStorage = "") {
  return {
    vmid: guest.vmid,
    target,
    targetStorage,
    online: true,
    restart: true,
    withLocalDisks: true,
    handToHa: true,
  };
}

async function check(guest: GuestResource, target: string, storage: string): Promise<string[]> {
  try {
    const { obstacles } = await client(MigrationService).check(
      { migrate: migration(guest, target, storage) },
      { timeoutMs: 60_000 },
    );
    return obstacles.map((obstacle) => sentence(obstacle.replace(/^it /, "the guest ")));
  } catch (error) {
    return [errorText(error, GUEST_ERRORS)];
  }
}

/** Checks the selected target, then the first few others, one at a time. A target's obstacles are `undefined` until it is checked. */
export function usePreflight(
  guest: GuestResource,
  targets: string[],
  selected: string,
  storage: string,
  isEnabled: boolean,
) {
  const [results, setResults] = useState(new Map<string, string[]>());
  const [current, setCurrent] = useState("");
  const keyOf = (target: string) =>
    [target, target === selected ? storage : "", guest.node, guest.state, guest.haState].join("\n");
  const queue = [selected, ...targets.slice(0, AUTOMATIC_CHECKS)].filter(
    (target) => targets.includes(target) && !results.has(keyOf(target)),
  );
  useEffect(() => {
    const [next] = queue;
    if (!next || current || !isEnabled) return;
    const key = keyOf(next);
    setCurrent(next);
    void check(guest, next, next === selected ? storage : "").then((obstacles) => {
      setResults((old) => new Map(old).set(key, obstacles));
      setCurrent("");
    });
  });
  return {
    obstacles: (target: string) => results.get(keyOf(target)),
    isQueued: (target: string) => queue.includes(target),
    repeat: () => setResults(new Map()),
  };
}

/** Checks several guests for one target, a few at a time. `obstacles` has those that are checked, by VMID. */
export function useBulkPreflight(guests: GuestResource[], target: string) {
  const [round, setRound] = useState(0);
  const results = useMemo(() => new Map<number, string[]>(), [target, round]);
  const [, render] = useState({});
  useEffect(() => {
    const stop = new AbortController();
    const work = async (guest: GuestResource) => {
      results.set(guest.vmid, await check(guest, target, ""));
      render({});
    };
    void runBounded(guests, { total: 4, perKey: 2, key: ({ node }) => node }, work, stop.signal);
    return () => stop.abort();
  }, [results]);
  return { obstacles: results, repeat: () => setRound(round + 1) };
}
