// The table of a node's interfaces: the configured ones, and those that only its kernel has.
import type { HostInterface } from "../../gen/quorate/cluster/v1/network_pb.js";
import type { NetworkInterface } from "../../gen/quorate/usage/v1/usage_pb.js";
import { sentence } from "../api/errors.js";
import { configured } from "../state/quorum.js";
import { Badge, type Column, Empty, type MenuItem, Status, Table } from "../ui/index.js";
import type { Target } from "./changes.js";
import { convertToBridge, deleteInterface, editInterface } from "./dialogs.js";
import { portsOf } from "./fields.js";
import { useMigrationNetwork } from "./migration.js";
import { TYPES, words } from "./settings.js";
import { addressIn } from "./subnets.js";

type Row = Omit<NetworkInterface, "$typeName"> & { config?: HostInterface };

/** An interface shows what runs, unless it is down or has a pending change. */
export function rowsOf(running: NetworkInterface[], configs: HostInterface[]): Row[] {
  const rows = new Map<string, Row>(running.map((one) => [one.name, one]));
  for (const config of configs.filter(({ type }) => type !== "loopback")) {
    const { name, type, active, settings } = config;
    const planned = {
      addresses: words(`${settings.cidr ?? ""} ${settings.cidr6 ?? ""}`),
      ports: portsOf(config),
      mtu: Number(settings.mtu ?? 0),
      vlanAware: settings.bridge_vlan_aware === "1",
    };
    rows.set(name, { ...((active && !config.pending && rows.get(name)) || planned), name, type, active, config });
  }
  return [...rows.values()];
}

function menu(target: Target, { name, type, config }: Row): MenuItem[] {
  if (!config || config.pending === "removed") return [];
  const disabled = config.readOnlyReason && sentence(config.readOnlyReason);
  const isFree =
    Boolean(config.file) &&
    ["eth", "bond"].includes(type) &&
    !target.network.interfaces.flatMap(portsOf).includes(name);
  return [
    { label: "Edit", icon: "edit", disabled, run: () => editInterface(target, type, config) },
    isFree && { label: "Create a bridge on it", icon: "network", disabled, run: () => convertToBridge(target, name) },
    Boolean(config.file) && {
      label: "Delete",
      icon: "trash",
      danger: true,
      disabled,
      run: () => deleteInterface(target, name),
    },
  ];
}

const joined = (...items: (string | false | undefined)[]) => items.filter(Boolean).join(", ") || "–";

/** The table. With `target`, its rows can be edited. */
export function Interfaces({ node, rows, target }: { node: string; rows: Row[]; target?: Target }) {
  const links = configured.value?.nodes.find(({ name }) => name === node)?.linkAddresses ?? [];
  const migration = useMigrationNetwork().data ?? "";
  const uses = ({ type, addresses }: Row) =>
    joined(
      type === "bridge" && "Guests",
      ...links.map((link, number) => addresses.some((own) => own.startsWith(`${link}/`)) && `Cluster link ${number}`),
      addressIn(migration, addresses) && "Migration",
    );
  const columns: (Column<Row> | false)[] = [
    {
      title: "Name",
      sort: ({ name }) => name,
      cell: ({ name, config }) => (
        <>
          <strong>{name}</strong> {config?.pending && <Badge tone="warn">{config.pending}</Badge>}
          {config?.settings.comments && <div class="muted">{config.settings.comments}</div>}
        </>
      ),
    },
    {
      title: "Type",
      optional: true,
      sort: ({ type }) => type,
      cell: ({ type, vlanAware }) => (vlanAware ? "VLAN-aware bridge" : (TYPES[type] ?? "Other")),
    },
    { title: "State", cell: ({ active }) => <Status tone={active ? "good" : "off"}>{active ? "Up" : "Down"}</Status> },
    {
      title: "Addresses",
      cell: ({ addresses, config }) => joined(config?.settings.method === "dhcp" && "DHCP", ...addresses),
    },
    rows.some(({ config }) => config) && {
      title: "Gateway",
      optional: true,
      cell: ({ config }) => joined(config?.settings.gateway, config?.settings.gateway6),
    },
    {
      title: "Ports",
      optional: true,
      cell: ({ ports, config }) => joined(...ports, config?.settings["vlan-raw-device"]),
    },
    { title: "Used for", optional: true, cell: uses },
    { title: "MTU", optional: true, align: "right", width: 80, cell: ({ mtu }) => mtu || "–" },
  ];
  return (
    <Table
      label="Network interfaces"
      rows={rows}
      rowKey={({ name }) => name}
      columns={columns}
      sort="Name"
      menu={target && ((row) => menu(target, row))}
      wrap
      empty={<Empty title="No interfaces" icon="network" />}
    />
  );
}
