// The network interfaces of a node, as its kernel has them.
import {
  type NetworkInterface,
  NodeResource_State as State,
  UsageService,
} from "../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../api/client.js";
import { configured } from "../state/quorum.js";
import type { NodeProps } from "../state/resources.js";
import { Card, type Column, Empty, Loaded, Status, Table, useQuery } from "../ui/index.js";

const TYPES: Record<string, string> = { eth: "NIC", bridge: "Bridge", bond: "Bond", vlan: "VLAN" };

/** The view. */
export function NodeNetwork({ node }: NodeProps) {
  const enabled = node.state !== State.OFFLINE;
  const query = useQuery(
    (signal) => client(UsageService, node.name).listNetworkInterfaces({}, { signal }),
    [node.name, enabled],
    { every: 15_000, enabled },
  );
  if (!enabled) return <Empty title={`${node.name} is offline`} icon="node" />;
  const linkAddresses = configured.value?.nodes.find(({ name }) => name === node.name)?.linkAddresses ?? [];
  const uses = ({ type, addresses }: NetworkInterface) => [
    ...(type === "bridge" ? ["Guests"] : []),
    ...linkAddresses
      .filter((address) => addresses.some((own) => own.startsWith(`${address}/`)))
      .map((address) => `Cluster link ${linkAddresses.indexOf(address)}`),
  ];
  const columns: Column<NetworkInterface>[] = [
    { title: "Name", sort: ({ name }) => name, cell: ({ name }) => <strong>{name}</strong> },
    {
      title: "Type",
      optional: true,
      sort: ({ type }) => type,
      cell: ({ type, vlanAware }) => (vlanAware ? "VLAN-aware bridge" : (TYPES[type] ?? "Other")),
    },
    { title: "State", cell: ({ active }) => <Status tone={active ? "good" : "off"}>{active ? "Up" : "Down"}</Status> },
    { title: "Addresses", cell: ({ addresses }) => addresses.join(", ") || "–" },
    { title: "Ports", optional: true, cell: ({ ports }) => ports.join(", ") || "–" },
    { title: "Used for", optional: true, cell: (nic) => uses(nic).join(", ") || "–" },
    { title: "MTU", optional: true, align: "right", width: 80, cell: ({ mtu }) => mtu },
  ];
  return (
    <div class="stack">
      <Card title="Network interfaces" flush>
        <Loaded query={query}>
          {({ interfaces }) => (
            <Table
              label="Network interfaces"
              rows={interfaces}
              rowKey={({ name }) => name}
              columns={columns}
              wrap
              empty={<Empty title="No interfaces" icon="network" />}
            />
          )}
        </Loaded>
      </Card>
      <p class="muted">Interfaces and bridges are configured on the host, with its own network tools.</p>
    </div>
  );
}
