// What is around every view: where one is, how the cluster is, who one is, and a word if something is wrong.
import { signal } from "@preact/signals";
import type { ComponentType } from "preact";
import { useEffect } from "preact/hooks";

import { Role } from "../gen/quorate/gateway/v1/access_pb.js";
import { Access } from "./access.js";
import { count, lasting } from "./format.js";
import { Health } from "./health.js";
import { configured, findings, machines, moves, now, online, silentSince, trouble, votes } from "./live.js";
import { Log } from "./log.js";
import { Machines } from "./machines.js";
import { Mark } from "./mark.js";
import { Moves } from "./moves.js";
import { Overview } from "./overview.js";
import { Act, State } from "./parts.js";
import { arithmetic, missing, outlook } from "./quorum.js";
import { logOut, session } from "./session.js";
import { Tree } from "./tree.js";

interface View {
  path: string;
  name: string;
  view: ComponentType;
  /** A number beside the name, if there is something to count. */
  badge?: () => number | undefined;
  alarming?: boolean;
}

const VIEWS: View[] = [
  { path: "", name: "Overview", view: Overview },
  { path: "machines", name: "Guests", view: Machines, badge: () => machines.value.length },
  { path: "moves", name: "Migrations", view: Moves, badge: () => moves.value.length || undefined },
  { path: "tree", name: "Configuration", view: Tree },
  { path: "log", name: "Cluster log", view: Log },
  { path: "access", name: "Access", view: Access },
  { path: "health", name: "Health", view: Health, badge: () => findings.value?.length || undefined, alarming: true },
];

/** What stands behind `#/`, in parts. */
export const route = signal(parts());

function parts(): string[] {
  return location.hash.replace(/^#\/?/, "").split("/").map(decodeURIComponent);
}

addEventListener("hashchange", () => (route.value = parts()));

const theme = signal(localStorage.getItem("theme") ?? "");

function setTheme(name: string): void {
  theme.value = name;
  localStorage.setItem("theme", name);
  document.documentElement.dataset.theme = name;
}
document.documentElement.dataset.theme = theme.value;

/** Digits lead to the views, `/` to the filter. */
function keys(event: KeyboardEvent): void {
  const target = event.target as HTMLElement;
  if (event.ctrlKey || event.metaKey || event.altKey || target.closest("input, textarea, select, dialog")) return;
  const view = VIEWS[Number(event.key) - 1];
  if (view) location.hash = `#/${view.path}`;
  if (event.key === "/") {
    event.preventDefault();
    document.querySelector<HTMLInputElement>(".filter")?.focus();
  }
}

/** The state of the cluster in a word, and its numbers. */
function Quorum() {
  const status = votes.value;
  if (silentSince.value) return <State tone="bad">Not responding</State>;
  if (!status) return <State tone="busy">Quorum unknown</State>;
  if (!status.ringPresent) return <State tone="off">No ring</State>;
  return (
    <State tone={status.quorate ? (missing(status).length ? "warn" : "good") : "bad"}>
      {status.quorate ? "Quorate" : "No quorum"}
      <span class="faint">
        {" "}
        {status.totalVotes} of {count(status.expectedVotes, "vote")}
      </span>
    </State>
  );
}

/** Says that the node is gone, and where to go on. */
function Lost() {
  const own = session.value;
  const others = (configured.value?.nodes ?? []).filter((node) => node.name !== own?.node && node.gatewayAddress);
  others.sort((a, b) => Number(online.value.includes(b.name)) - Number(online.value.includes(a.name)));
  return (
    <div class="banner bad" role="alert">
      <p>
        <strong>{own?.node} has not responded</strong> for {lasting(now.value - silentSince.value)}. The data shown may be
        stale; this page reconnects when the node is back.
      </p>
      {others.length > 0 && (
        <p>
          Continue on{" "}
          {others.map((node) => (
            <a key={node.name} class="button" rel="noreferrer" href={`https://${node.gatewayAddress}/#continue=${own?.handover}`}>
              {node.name}
            </a>
          ))}
        </p>
      )}
    </div>
  );
}

function Banner({ path }: { path: string }) {
  const status = votes.value;
  if (silentSince.value) return <Lost />;
  if (trouble.value) return <div class="banner bad" role="alert">{trouble.value}</div>;
  // The overview says the same at greater length.
  if (path && status?.ringPresent && !status.quorate) {
    return (
      <div class="banner bad" role="alert">
        <strong>No quorum.</strong> {arithmetic(status)} {outlook(status)}
      </div>
    );
  }
  if (status && !status.ringPresent) return <div class="banner warn">{status.reason || "This node is not in a cluster."}</div>;
  return null;
}

/** The frame, with the view that the address names. */
export function Frame() {
  const path = route.value[0] ?? "";
  const current = VIEWS.find((view) => view.path === path) ?? VIEWS[0]!;
  const View = current.view;
  useEffect(() => {
    addEventListener("keydown", keys);
    return () => removeEventListener("keydown", keys);
  }, []);
  useEffect(() => {
    document.title = `${current.name} · ${session.value?.cluster || "Quorate"}`;
  }, [current]);
  const user = session.value;
  const dark = theme.value ? theme.value === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  return (
    <div class="frame">
      <a class="skip" href="#view" onClick={(event) => (event.preventDefault(), document.getElementById("view")?.focus())}>
        Skip to content
      </a>
      <header class="top">
        <h1>
          <Mark /> {user?.cluster || "Quorate"}
        </h1>
        <Quorum />
        <span class="who">
          <span class="faint">on</span> {user?.node}
          <span class="faint"> as</span> {user?.user}
          {user?.role !== Role.ADMINISTRATOR && <span class="tag">read-only</span>}
        </span>
        <button type="button" class="plain" onClick={() => setTheme(dark ? "light" : "dark")}>
          {dark ? "Light" : "Dark"}
        </button>
        <Act run={logOut}>Log out</Act>
      </header>
      <nav aria-label="Views">
        {VIEWS.map(({ path, name, badge, alarming }, index) => (
          <a key={path} href={`#/${path}`} aria-current={current.path === path ? "page" : undefined} title={`Shortcut: ${index + 1}`}>
            {name}
            {badge?.() !== undefined && <span class={alarming ? "badge alarming" : "badge"}>{badge()}</span>}
          </a>
        ))}
      </nav>
      <main id="view" tabIndex={-1}>
        <Banner path={current.path} />
        <View />
      </main>
    </div>
  );
}
