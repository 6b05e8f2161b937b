// The current view, and links to all others.
import { signal } from "@preact/signals";

import { parseRoute, printRoute } from "./url.js";

/** The view that the URL names. */
export const route = signal(parseRoute(location.hash));
addEventListener("hashchange", () => {
  route.value = parseRoute(location.hash);
});

/** The URL of each view. */
export const href = {
  cluster: (tab = "overview", ...rest: string[]) => printRoute("cluster", tab, ...rest),
  guest: (vmid: number, tab?: string, ...rest: string[]) => printRoute("guest", vmid, tab, ...rest),
  node: (name: string, tab?: string, ...rest: string[]) => printRoute("node", name, tab, ...rest),
  storage: (node: string, name: string, tab?: string, ...rest: string[]) =>
    printRoute("storage", node, name, tab, ...rest),
  pool: (name: string, tab?: string) => printRoute("pool", name, tab),
  task: (upid: string) => printRoute("task", upid),
  account: () => printRoute("account"),
  console: (vmid: number) => printRoute("console", vmid),
  /** A place within the current tab. */
  sub: (...rest: string[]) => printRoute(route.value.kind, ...route.value.ids, route.value.tab || "-", ...rest),
};

/** Goes to a view. */
export function navigate(url: string): void {
  location.hash = url;
}
