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

/** How to create a bridge, with the name and the address of the node's first configured NIC. */
function BridgeHelp({ node, interfaces }: { node: string; interfaces: NetworkInterface[] }) {
  const nic = interfaces.find(({ type, addresses }) => ["eth", "bond"].includes(type) && addresses.length > 0);
  const address = nic?.addresses.find((one) => !one.includes(":")) ?? "ADDRESS/PREFIX";
  const port = nic?.name ?? "NIC";
  return (
    <Card title={`${node} has no bridge`}>
      <div class="stack">
        <p>
          VMs can connect out through NAT, but guests need a bridge to be reached. Create one of the same name on every
          node. On Debian, install <code>bridge-utils</code>, replace the section of {port} in{" "}
          <code>/etc/network/interfaces</code> with the following, and reboot. Then select the bridge for each NIC in
          its guest's Hardware tab.
        </p>
        <pre class="code">{`auto vmbr0\niface vmbr0 inet static\n    address ${address}\n    gateway GATEWAY\n    bridge_ports ${port}`}</pre>
      </div>
    </Card>
  );
}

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
      {query.data?.interfaces.every(({ type }) => type !== "bridge") && (
        <BridgeHelp node={node.name} interfaces={query.data.interfaces} />
      )}
      <p class="muted">Interfaces and bridges are configured on the host, with its own network tools.</p>
    </div>
  );
}
