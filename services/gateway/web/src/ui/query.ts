// Loads data for a view, and keeps it current.
import { useCallback, useEffect, useMemo, useRef, useState } from "preact/hooks";

import { onConfigChange } from "../state/config.js";
import { reconnects, silentSince, sleep } from "../state/connection.js";
import { session } from "../state/session.js";

/** The state of a query. */
export interface Query<T> {
  /** The last result, which stays during a reload and after its failure. */
  data: T | undefined;
  error: unknown;
  /** Whether there is neither a result nor an error yet. */
  loading: boolean;
  /** Loads again. Resolves when a load that began after the call has ended, and never rejects. */
  reload: () => Promise<void>;
}

interface Options {
  /** Reload this many milliseconds after each load, while the page is visible. */
  every?: number;
  /** Reload when a file under one of these prefixes of the config store changes. */
  watch?: string | string[];
  enabled?: boolean;
}

const TIMEOUT = 60_000;

/** Runs `load` now, whenever `deps` change, and after a reconnect. Loads never overlap. */
export function useQuery<T>(
  load: (signal: AbortSignal) => Promise<T>,
  deps: readonly unknown[],
  options: Options = {},
): Query<T> {
  const { every, watch, enabled = true } = options;
  const latest = useRef(load);
  latest.current = load;
  const [, render] = useState({});

  const state = useMemo(() => {
    const controller = new AbortController();
    let running = Promise.resolve();
    let queued: Promise<void> | undefined;
    const run = async () => {
      queued = undefined;
      if (!enabled || controller.signal.aborted) return;
      try {
        result.data = await latest.current(AbortSignal.any([controller.signal, AbortSignal.timeout(TIMEOUT)]));
        result.error = undefined;
      } catch (error) {
        result.error = error;
      }
      result.loading = false;
      if (!controller.signal.aborted) render({});
    };
    const reload = () => {
      queued ??= running.then(run);
      running = queued;
      return queued;
    };
    const result: Query<T> = { data: undefined, error: undefined, loading: enabled, reload };
    return { result, controller };
  }, [enabled, ...deps]);

  // A dialog keeps this function while `deps` change, so it follows the current query.
  const current = useRef(state);
  current.current = state;
  const reload = useCallback(async () => {
    for (let loaded: typeof state | undefined; loaded !== current.current; ) {
      loaded = current.current;
      await loaded.result.reload();
    }
  }, []);

  useEffect(() => {
    const unsubscribe = reconnects.subscribe(() => void state.result.reload());
    return () => {
      unsubscribe();
      state.controller.abort();
    };
  }, [state]);

  useEffect(
    () => (watch === undefined ? undefined : onConfigChange([watch].flat(), state.result.reload)),
    [state, JSON.stringify(watch)],
  );

  useEffect(() => {
    if (!every) return;
    const polling = new AbortController();
    void (async () => {
      for (await sleep(every, polling.signal); !polling.signal.aborted; await sleep(every, polling.signal)) {
        if (!document.hidden && !silentSince.peek() && session.peek()) await state.result.reload();
      }
    })();
    return () => polling.abort();
  }, [state, every]);

  return { ...state.result, reload };
}
