// Keeps the stores current. The resource stream's heartbeat also shows whether the node responds.
import { batch, signal } from "@preact/signals";

import { UsageService } from "../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../api/client.js";
import { errorText, isSilent } from "../api/errors.js";
import { watchConfig } from "./config.js";
import { follow, reconnects, silentSince } from "./connection.js";
import { permissionsError, refreshPermissions } from "./permissions.js";
import { watchQuorum } from "./quorum.js";
import { applyResources, loaded } from "./resources.js";
import { renew } from "./session.js";

/** Why the resources cannot be watched although the node responds; empty if they can. */
export const trouble = signal("");

/** The server sends a message at least every 10 s. */
const SILENCE = 16_000;

/** The resource stream, aborted when its heartbeat stops. */
async function* resources(stop: AbortSignal) {
  const watchdog = new AbortController();
  const arm = () => setTimeout(() => watchdog.abort(), SILENCE);
  let timer = arm();
  try {
    for await (const message of client(UsageService).watchResources(
      {},
      { signal: AbortSignal.any([stop, watchdog.signal]) },
    )) {
      clearTimeout(timer);
      timer = arm();
      yield message;
    }
  } catch (error) {
    if (!watchdog.signal.aborted) throw error;
    silentSince.value ||= Date.now() - SILENCE;
  } finally {
    clearTimeout(timer);
  }
}

function responded(problem: string): void {
  batch(() => {
    if (silentSince.value) reconnects.value++;
    silentSince.value = 0;
    trouble.value = problem;
    if (permissionsError.value) void refreshPermissions();
  });
}

/** Follows the cluster until `stop` aborts. */
export function watchCluster(stop: AbortSignal): void {
  // Views that stayed mounted during an expired session load their data again.
  if (loaded.value) reconnects.value++;
  void refreshPermissions();
  void follow(
    stop,
    resources,
    (message) => {
      // A new snapshot follows every change of the permissions.
      if (message.snapshotEnd && loaded.value) {
        void refreshPermissions();
        // It also follows a reconnect, and behind a floating address another node may serve the page now.
        void renew();
      }
      applyResources(message);
      responded("");
    },
    (error) => {
      if (isSilent(error)) silentSince.value ||= Date.now();
      else responded(errorText(error));
    },
  );
  watchQuorum(stop);
  watchConfig(stop);
}
