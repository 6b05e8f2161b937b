// The guests of the cluster, a node or a pool, with a filter and bulk actions.
import { useEffect, useMemo, useState } from "preact/hooks";

import type { GuestResource } from "../../gen/quorate/usage/v1/usage_pb.js";
import { HaBadge } from "../ha/badge.js";
import { wide } from "../state/preferences.js";
import { guestKind, guestStatus, guests, isRunning } from "../state/resources.js";
import { href, navigate, route } from "../state/router.js";
import {
  Button,
  bytes,
  Card,
  type Column,
  count,
  duration,
  Empty,
  Filter,
  Icon,
  lazy,
  Meter,
  Segmented,
  Status,
  Table,
  Tag,
} from "../ui/index.js";
import { createItems } from "./create.js";
import { GuestAddress } from "./guest-address.js";
import { guestFilter } from "./guest-filter.js";
import { guestIcon, guestMenu } from "./guest-menu.js";

const BulkActions = lazy(() => import("../guests/actions/bulk.js").then((m) => m.BulkActions), true);

const VIEWS = [
  { value: "all", label: "All", test: () => true },
  { value: "running", label: "Running", test: isRunning },
  { value: "stopped", label: "Not running", test: (guest: GuestResource) => !isRunning(guest) && !guest.template },
  { value: "templates", label: "Templates", test: (guest: GuestResource) => guest.template },
];

const COLUMNS: Column<GuestResource>[] = [
  { title: "ID", width: 68, sort: (guest) => guest.vmid, cell: (guest) => guest.vmid },
  {
    title: "Name",
    sort: (guest) => guest.name,
    cell: (guest) => (
      <span class="guest-name">
        <span title={guestKind(guest)}>
          <Icon name={guestIcon(guest)} />
          <span class="sr-only">{guestKind(guest)}</span>
        </span>
        <a href={href.guest(guest.vmid)}>{guest.name}</a>
        {guest.haState && <HaBadge guest={guest} brief />}
        {guest.tags.map((tag) => (
          <Tag key={tag} name={tag} />
        ))}
      </span>
    ),
  },
  {
    title: "State",
    width: 112,
    sort: (guest) => guestStatus(guest).text,
    cell: (guest) => <Status tone={guestStatus(guest).tone}>{guestStatus(guest).text}</Status>,
  },
  { title: "Address", width: 148, optional: true, cell: (guest) => <GuestAddress guest={guest} /> },
  { title: "Node", width: 96, optional: true, sort: (guest) => guest.node, cell: (guest) => guest.node },
  { title: "Pool", width: 84, optional: true, sort: (guest) => guest.pool, cell: (guest) => guest.pool },
  {
    title: "CPU",
    width: 120,
    optional: true,
    sort: ({ usage }) => usage?.cpu ?? -1,
    cell: ({ usage, cpus }) =>
      usage ? <Meter compact label="CPU" value={usage.cpu} /> : <span class="muted">{count(cpus, "CPU")}</span>,
  },
  {
    title: "Memory",
    width: 140,
    optional: true,
    sort: ({ usage }) => usage?.memoryUsedBytes ?? -1n,
    cell: ({ usage, memoryBytes }) =>
      usage ? (
        <Meter
          compact
          neutral
          label="Memory"
          value={Number(usage.memoryUsedBytes) / Number(memoryBytes)}
          text={bytes(usage.memoryUsedBytes)}
        />
      ) : (
        <span class="muted">{bytes(memoryBytes)}</span>
      ),
  },
  {
    title: "Uptime",
    width: 104,
    align: "right",
    optional: true,
    sort: ({ usage }) => usage?.uptimeSeconds ?? -1n,
    cell: ({ usage }) => usage && duration(Number(usage.uptimeSeconds) * 1000),
  },
];

/** All guests, or those of one node or pool. The filter is part of the URL. */
export function GuestList({ node, pool }: { node?: string; pool?: string }) {
  const [query, setQuery] = useState(route.value.rest[0] ?? "");
  const [view, setView] = useState("all");
  const [selection, select] = useState<ReadonlySet<number>>(new Set());
  useEffect(() => route.subscribe(({ rest }) => setQuery(rest[0] ?? "")), []);
  const filter = (text: string) => {
    setQuery(text);
    history.replaceState(null, "", href.sub(text));
  };

  const all = guests.value;
  const own = useMemo(
    () => all.filter((guest) => (!node || guest.node === node) && (!pool || guest.pool === pool)),
    [all, node, pool],
  );
  const rows = useMemo(
    () => own.filter(VIEWS.find(({ value }) => value === view)?.test ?? Boolean).filter(guestFilter(query)),
    [own, view, query],
  );
  // An action never reaches a guest that the filter hides.
  const selected = useMemo(() => rows.filter((guest) => selection.has(guest.vmid)), [rows, selection]);
  const hasPools = useMemo(() => !pool && own.some((guest) => guest.pool), [own, pool]);
  const hidden = [node && "Node", !(hasPools && wide.value) && "Pool", !node && !wide.value && "Uptime"];
  const columns = COLUMNS.filter(({ title }) => !hidden.includes(title));

  if (own.length === 0) {
    const create = createItems({ node, pool }).map(({ label, icon, disabled, run }, index) => (
      <Button key={label} kind={index ? undefined : "primary"} icon={icon} disabled={disabled} onClick={run}>
        {label}
      </Button>
    ));
    return (
      <Card>
        <Empty
          icon="vm"
          title={node ? "No guests on this node" : pool ? "No guests in this pool" : "No guests yet"}
          action={create.length > 0 && create}
        >
          {create.length
            ? "Create a VM from an ISO image, a cloud image or a template, or create a container."
            : "Guests appear here when your permissions include them."}
        </Empty>
      </Card>
    );
  }
  const clear = () => {
    filter("");
    setView("all");
  };
  const empty = (
    <Empty icon="search" title="No guest matches" action={<Button onClick={clear}>Clear the filter</Button>}>
      Filter by ID, name or state, or exactly with <code>tag:</code>, <code>node:</code> and <code>pool:</code>.
    </Empty>
  );
  return (
    <>
      <div class="toolbar">
        <Filter what="guests" value={query} onInput={filter} />
        <Segmented label="State" value={view} options={VIEWS} onChange={setView} />
        <span class="spacer" />
        <span class="muted" role="status">
          {rows.length < own.length && `${rows.length} of `}
          {count(own.length, "guest")}
        </span>
      </div>
      <Card flush>
        <Table
          fill
          label="Guests"
          rows={rows}
          rowKey={(guest) => guest.vmid}
          columns={columns}
          sort="ID"
          filter={`${view} ${query}`}
          empty={empty}
          selection={selection}
          onSelect={select}
          onOpen={(guest) => navigate(href.guest(guest.vmid))}
          menu={guestMenu.value}
        />
      </Card>
      {selected.length > 0 && <BulkActions guests={selected} clear={() => select(new Set())} />}
    </>
  );
}
