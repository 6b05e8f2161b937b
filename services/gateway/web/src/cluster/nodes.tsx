// The nodes of the cluster, its floating address, and the tokens with which others can join.
import type { NodeResource } from "../../gen/quorate/usage/v1/usage_pb.js";
import { FloatingAddressCard } from "../address/address.js";
import { nodeMenu } from "../nodes/actions.js";
import { can } from "../state/permissions.js";
import { configured } from "../state/quorum.js";
import { guests, isRunning, nodeStatus, nodes } from "../state/resources.js";
import { bytes, Card, type Column, duration, Meter, NodeLink, percent, Status, Table } from "../ui/index.js";
import { AddNodeButton, JoinTokens } from "./join.js";

/** All nodes with their usage; `detailed` adds their entries in corosync.conf. */
export function NodeTable({ detailed }: { detailed?: boolean }) {
  const counts = new Map(nodes.value.map(({ name }) => [name, { all: 0, running: 0 }]));
  for (const guest of guests.value) {
    const own = counts.get(guest.node);
    if (!own || guest.template) continue;
    own.all += 1;
    own.running += Number(isRunning(guest));
  }
  const entries = new Map(configured.value?.nodes.map((node) => [node.name, node]));
  const memory = ({ usage }: NodeResource) =>
    usage?.memoryBytes ? Number(usage.memoryUsedBytes) / Number(usage.memoryBytes) : 0;
  const columns: Column<NodeResource>[] = [
    { title: "Node", sort: ({ name }) => name, cell: ({ name }) => <NodeLink name={name} /> },
    {
      title: "State",
      sort: (node) => nodeStatus(node).text,
      cell: (node) => <Status tone={nodeStatus(node).tone}>{nodeStatus(node).text}</Status>,
    },
    {
      title: "Guests",
      sort: ({ name }) => counts.get(name)?.all ?? 0,
      cell(node) {
        const { all = 0, running = 0 } = counts.get(node.name) ?? {};
        return all && nodeStatus(node).tone !== "bad" ? `${running} of ${all} running` : all || "None";
      },
    },
  ];
  if (nodes.value.some(({ usage }) => usage)) {
    columns.push(
      {
        title: "CPU",
        optional: true,
        sort: ({ usage }) => usage?.cpu ?? 0,
        cell: ({ name, usage }) =>
          usage ? <Meter compact label={`CPU of ${name}`} value={usage.cpu} text={percent(usage.cpu)} /> : "–",
      },
      {
        title: "Memory",
        optional: true,
        sort: memory,
        cell: (node) =>
          node.usage ? (
            <Meter
              compact
              label={`Memory of ${node.name}`}
              value={memory(node)}
              text={bytes(node.usage.memoryUsedBytes)}
            />
          ) : (
            "–"
          ),
      },
      {
        title: "Uptime",
        optional: true,
        align: "right",
        sort: ({ usage }) => usage?.uptimeSeconds ?? 0n,
        cell: ({ usage }) => (usage ? duration(Number(usage.uptimeSeconds) * 1000) : "–"),
      },
    );
  }
  if (detailed) {
    columns.push(
      { title: "ID", optional: true, align: "right", width: 60, cell: ({ name }) => entries.get(name)?.nodeId ?? "–" },
      {
        title: "Votes",
        optional: true,
        align: "right",
        width: 70,
        cell: ({ name }) => entries.get(name)?.votes ?? "–",
      },
      {
        title: "Link addresses",
        optional: true,
        cell: ({ name }) => entries.get(name)?.linkAddresses.filter(Boolean).join(", ") ?? "–",
      },
    );
  }
  return (
    <Table label="Nodes" rows={nodes.value} rowKey={({ name }) => name} columns={columns} sort="Node" menu={nodeMenu} />
  );
}

/** The view. */
export function Nodes() {
  const isCluster = Boolean(configured.value?.clusterName);
  return (
    <div class="stack">
      <Card title="Nodes" flush actions={isCluster && can("/", "Sys.Modify") && <AddNodeButton />}>
        <NodeTable detailed />
      </Card>
      {isCluster && can("/", "Sys.Audit") && <FloatingAddressCard />}
      {isCluster && can("/", "Sys.Audit") && <JoinTokens />}
    </div>
  );
}
