// What a view shows instead of its data: nothing there, not yet loaded, or failed.
import type { Attributes, ComponentChildren, ComponentType } from "preact";
import { h } from "preact";
import { useEffect, useState } from "preact/hooks";

import { errorText } from "../api/errors.js";
import { Button } from "./button.js";
import { Icon, type IconName } from "./icon.js";
import { Notice } from "./parts.js";
import type { Query } from "./query.js";

/** An empty list, with what to do about it. */
export function Empty(props: {
  title: string;
  icon?: IconName;
  action?: ComponentChildren;
  children?: ComponentChildren;
}) {
  return (
    <div class="empty">
      {props.icon && <Icon name={props.icon} />}
      <strong>{props.title}</strong>
      {props.children && <div class="muted">{props.children}</div>}
      {props.action && <div class="row">{props.action}</div>}
    </div>
  );
}

/** A spinner, which appears only if loading takes a noticeable time. */
export const Loading = () => (
  <div class="loading" role="status">
    <span class="spinner" /> Loading…
  </div>
);

/** A failure to load. */
export const ErrorState = ({ error, retry }: { error: unknown; retry?: () => unknown }) => (
  <Notice
    tone="bad"
    actions={
      retry && (
        <Button small icon="refresh" onClick={() => retry()}>
          Retry
        </Button>
      )
    }
  >
    {errorText(error)}
  </Notice>
);

/** The data of a query. After a failed reload, the last data stays below the error. */
export function Loaded<T>({ query, children }: { query: Query<T>; children: (data: T) => ComponentChildren }) {
  return (
    <>
      {query.error !== undefined && <ErrorState error={query.error} retry={query.reload} />}
      {query.data !== undefined ? children(query.data) : query.error === undefined && <Loading />}
    </>
  );
}

/** A component whose code is loaded on first use, or by `preload`. A `quiet` one shows nothing in the meantime. */
export function lazy<P extends object>(
  load: () => Promise<ComponentType<P>>,
  quiet = false,
): ((props: P) => ComponentChildren) & { preload: () => void } {
  let component: ComponentType<P> | undefined;
  // The first use reports a failed download.
  Lazy.preload = () =>
    void load().then(
      (result) => {
        component = result;
      },
      () => {},
    );
  return Lazy;

  function Lazy(props: P) {
    const [state, setState] = useState<"loading" | "ready" | "failed">("loading");
    useEffect(() => {
      if (component && state !== "loading") return;
      load().then(
        (result) => {
          component = result;
          setState("ready");
        },
        () => setState("failed"),
      );
    }, []);
    if (component) return h(component, props as P & Attributes);
    if (state !== "failed") return quiet ? null : <Loading />;
    return (
      <Notice
        tone="bad"
        actions={
          <Button small onClick={() => location.reload()}>
            Reload
          </Button>
        }
      >
        This view could not be loaded. The node is not responding, or has been upgraded.
      </Notice>
    );
  }
}
