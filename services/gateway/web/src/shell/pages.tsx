// The pages of the cluster and its objects.
import { useComputed } from "@preact/signals";
import { useEffect } from "preact/hooks";

import { trouble } from "../state/live.js";
import { permissionsError, permissionsLoaded, refreshPermissions } from "../state/permissions.js";
import {
  findGuest,
  findNode,
  findPool,
  findStorage,
  guestKind,
  guestLabel,
  guestStatus,
  guests,
  loaded,
  nodeStatus,
  nodes,
  type StatusText,
  storageStatus,
} from "../state/resources.js";
import { href, route } from "../state/router.js";
import { lastUser, session } from "../state/session.js";
import { count } from "../ui/format.js";
import { NodeLink } from "../ui/links.js";
import { Status, Tag } from "../ui/parts.js";
import { ErrorState, Loading, lazy } from "../ui/states.js";
import { guestIcon } from "./guest-menu.js";
import { NotFound, Page, TabbedPage, useTitle } from "./page.js";
import { CLUSTER_TABS, GUEST_TABS, GuestConsole, NODE_TABS, POOL_TABS, STORAGE_TABS } from "./routes.js";

const GuestActions = lazy(() => import("../guests/actions/actions.js").then((m) => m.GuestActions), true);
const HaBadge = lazy(() => import("../ha/badge.js").then((m) => m.HaBadge), true);
const NodeActions = lazy(() => import("../nodes/actions.js").then((m) => m.NodeActions), true);
const TaskPage = lazy(() => import("../tasks/page.js").then((m) => m.TaskPage));
const Account = lazy(() => import("../access/account.js").then((m) => m.Account));

const State = ({ tone, text }: StatusText) => <Status tone={tone}>{text}</Status>;

function ClusterSize() {
  return (
    <span class="muted">
      {loaded.value && `${count(nodes.value.length, "node")}, ${count(guests.value.length, "guest")}`}
    </span>
  );
}

function ClusterPage() {
  return (
    <TabbedPage
      icon="cluster"
      title={session.value?.cluster || "Standalone node"}
      details={<ClusterSize />}
      tabs={CLUSTER_TABS}
      props={{}}
    />
  );
}

function GuestPage({ id }: { id: string }) {
  const guest = useComputed(() => findGuest(Number(id))).value;
  if (!guest) return <NotFound what={`Guest ${id}`} />;
  const details = (
    <>
      {!guest.template && <State {...guestStatus(guest)} />}
      <span class="muted">
        {guestKind(guest)} on <NodeLink name={guest.node} />
        {guest.pool && ", pool "}
        {guest.pool && <a href={href.pool(guest.pool)}>{guest.pool}</a>}
      </span>
      {guest.haState && <HaBadge guest={guest} />}
      {guest.tags.map((tag) => (
        <a key={tag} class="tag-link" href={href.cluster("guests", `tag:${tag}`)}>
          <Tag name={tag} />
        </a>
      ))}
    </>
  );
  return (
    <TabbedPage
      // The views drop what they have loaded of an earlier guest with this VMID.
      key={String(guest.incarnation)}
      icon={guestIcon(guest)}
      title={guestLabel(guest)}
      details={details}
      actions={<GuestActions guest={guest} />}
      tabs={GUEST_TABS}
      props={{ guest }}
    />
  );
}

function ConsolePage({ id }: { id: string }) {
  const guest = useComputed(() => findGuest(Number(id))).value;
  useTitle(`Console of ${guest ? guestLabel(guest) : id}`);
  if (!guest) return <NotFound what={`Guest ${id}`} />;
  return (
    <div class="view fill bare">
      <h1 class="sr-only">Console of {guestLabel(guest)}</h1>
      <GuestConsole guest={guest} />
    </div>
  );
}

function NodePage({ name }: { name: string }) {
  const node = useComputed(() => findNode(name)).value;
  if (!node) return <NotFound what={`Node ${name}`} />;
  return (
    <TabbedPage
      icon="node"
      title={name}
      details={<State {...nodeStatus(node)} />}
      actions={<NodeActions node={node} />}
      tabs={NODE_TABS}
      props={{ node }}
    />
  );
}

function StoragePage({ node, name }: { node: string; name: string }) {
  const storage = useComputed(() => findStorage(node, name)).value;
  if (!storage) return <NotFound what={`Storage ${name} on ${node}`} />;
  const details = (
    <>
      <State {...storageStatus(storage)} />
      <span class="muted">
        {storage.shared ? "Shared storage" : "Storage"} on <NodeLink name={node} />
      </span>
    </>
  );
  return <TabbedPage icon="storage" title={name} details={details} tabs={STORAGE_TABS} props={{ storage }} />;
}

function PoolPage({ name }: { name: string }) {
  const pool = findPool(name);
  if (!pool) return <NotFound what={`Pool ${name}`} />;
  return (
    <TabbedPage
      icon="pool"
      title={name}
      details={<span class="muted">{pool.comment || "Pool"}</span>}
      tabs={POOL_TABS}
      props={{ pool }}
    />
  );
}

/** The page that the URL names. */
export function CurrentPage() {
  const { kind, ids } = route.value;
  const [id = "", second = ""] = ids;
  const key = ids.join("/");
  // If the focused element went with the previous page, the keyboard continues on the new one.
  useEffect(() => {
    if (document.activeElement === document.body) document.getElementById("main")?.focus();
  }, [kind, key]);

  if (!permissionsLoaded.value) {
    return (
      <div class="view">
        {permissionsError.value ? (
          <ErrorState error={permissionsError.value} retry={refreshPermissions} />
        ) : (
          <Loading />
        )}
      </div>
    );
  }
  if (kind === "task") return <TaskPage key={key} upid={id} />;
  if (kind === "unknown") return <NotFound what="This page" />;
  if (kind === "account") {
    return (
      <Page
        icon="user"
        title="My account"
        details={<span class="muted">{lastUser.value}</span>}
        help="guide/users.md#second-factors"
      >
        <Account />
      </Page>
    );
  }
  // The cluster's views help to find out why the resources are unavailable.
  if (kind === "cluster" && (loaded.value || trouble.value)) return <ClusterPage />;
  if (!loaded.value) return <Loading />;
  if (kind === "guest") return <GuestPage key={key} id={id} />;
  if (kind === "console") return <ConsolePage key={key} id={id} />;
  if (kind === "node") return <NodePage key={key} name={id} />;
  if (kind === "storage") return <StoragePage key={key} node={id} name={second} />;
  return <PoolPage key={key} name={id} />;
}
