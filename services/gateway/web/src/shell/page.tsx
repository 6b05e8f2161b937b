// The layout of a page: its title, its tabs, and the current view.
import "./page.css";

import type { ComponentChildren } from "preact";
import { useEffect, useErrorBoundary } from "preact/hooks";

import { route } from "../state/router.js";
import { session } from "../state/session.js";
import { printRoute } from "../state/url.js";
import { Button } from "../ui/button.js";
import { Icon, type IconName } from "../ui/icon.js";
import { Notice, Tabs } from "../ui/parts.js";
import { Empty } from "../ui/states.js";
import { Help, type Topic } from "./help.js";
import type { Tab } from "./routes.js";

/** What a page shows above its view. */
export interface Heading {
  icon: IconName;
  title: string;
  /** State, location and tags. */
  details?: ComponentChildren;
  actions?: ComponentChildren;
}

/** Names the browser's tab. */
export function useTitle(title: string): void {
  const cluster = session.value?.cluster || "Quorate";
  useEffect(() => {
    document.title = title === cluster ? title : `${title} · ${cluster}`;
  }, [title, cluster]);
}

/** Keeps the rest of the UI working if a view throws. */
function Boundary({ children }: { children: ComponentChildren }) {
  const [error, retry] = useErrorBoundary((thrown) => console.error(thrown));
  if (!error) return <>{children}</>;
  return (
    <Notice
      tone="bad"
      title="This view failed."
      actions={
        <Button small onClick={retry}>
          Retry
        </Button>
      }
    >
      {String(error)}
    </Notice>
  );
}

/** A page with one view, which is remounted when `viewKey` changes. */
export function Page(
  props: Heading & {
    help: Topic;
    tabs?: ComponentChildren;
    viewKey?: string;
    fill?: boolean;
    children: ComponentChildren;
  },
) {
  useTitle(props.title);
  return (
    <>
      <div class={props.tabs ? "page-head" : "page-head plain"}>
        <div class="page-title">
          <Icon name={props.icon} />
          <h1>{props.title}</h1>
          <div class="row page-details">{props.details}</div>
          <div class="row">
            {props.actions}
            <Help topic={props.help} />
          </div>
        </div>
        {props.tabs}
      </div>
      <div key={props.viewKey} class={props.fill ? "view fill" : "view"} {...{ tabIndex: props.fill ? undefined : 0 }}>
        <Boundary>{props.children}</Boundary>
      </div>
    </>
  );
}

/** A page with the tab that the URL names, or else its first. */
export function TabbedPage<P extends object>({ tabs, props, ...heading }: Heading & { tabs: Tab<P>[]; props: P }) {
  const { kind, ids, tab } = route.value;
  const shown = tabs.filter(({ show }) => show?.(props) ?? true);
  const current = shown.find(({ id }) => id === tab) ?? shown[0];
  if (!current) return null;
  const links = shown.map(({ id, label }) => ({
    label,
    href: printRoute(kind, ...ids, id),
    current: id === current.id,
  }));
  const help = typeof current.help === "function" ? current.help(props) : current.help;
  return (
    <Page {...heading} help={help} tabs={<Tabs label="Sections" tabs={links} />} viewKey={current.id} fill={current.fill}>
      <current.view {...props} />
    </Page>
  );
}

/** The page of an object that does not exist, or that the user may not see. */
export function NotFound({ what }: { what: string }) {
  return (
    <Page icon="search" title="Not found" help="guide/web-ui.md">
      <Empty icon="search" title={`${what} was not found`} action={<Button href="#/">Go to the overview</Button>}>
        It may have been removed, or your permissions do not include it.
      </Empty>
    </Page>
  );
}
