// The connection to the node that serves the page, and streams that reconnect.
import { Code } from "@connectrpc/connect";
import { signal } from "@preact/signals";

import { failure } from "../api/errors.js";
import { renew } from "./session.js";

/** Since when the node has not responded, in milliseconds since 1970; 0 while it responds. */
export const silentSince = signal(0);
/** Counts the recoveries from a lost connection or an expired session. */
export const reconnects = signal(0);
/** The time, updated every second. */
export const now = signal(Date.now());
setInterval(() => {
  now.value = Date.now();
}, 1000);

/** Waits for `ms`, or until `stop` aborts. */
export function sleep(ms: number, stop: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const done = () => {
      clearTimeout(timer);
      stop.removeEventListener("abort", done);
      resolve();
    };
    const timer = setTimeout(done, stop.aborted ? 0 : ms);
    stop.addEventListener("abort", done);
  });
}

/** Follows a stream until `stop` aborts, and reopens it with backoff whenever it ends. */
export async function follow<T>(
  stop: AbortSignal,
  open: (signal: AbortSignal) => AsyncIterable<T>,
  take: (message: T) => void,
  failed: (error: unknown) => void = () => {},
): Promise<void> {
  let pause = 500;
  while (!stop.aborted) {
    // A node that loses power closes no connection, so its streams are reopened when it is back.
    const attempt = new AbortController();
    const epoch = reconnects.peek();
    const unsubscribe = reconnects.subscribe((count) => count !== epoch && attempt.abort());
    const signal = AbortSignal.any([stop, attempt.signal]);
    try {
      for await (const message of open(signal)) {
        pause = 500;
        take(message);
      }
    } catch (error) {
      if (failure(error).code === Code.Unauthenticated) await renew();
      else if (!signal.aborted) failed(error);
    }
    await sleep(pause, signal);
    unsubscribe();
    attempt.abort();
    pause = Math.min(pause * 2, 4000);
  }
}
