// A node's usage, hardware, versions and history.
import "./nodes.css";

import { ClusterService } from "../../gen/quorate/gateway/v1/gateway_pb.js";
import { type NodeUsage, NodeResource_State as State, UsageService } from "../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../api/client.js";
import { NodeCharts } from "../charts/history.js";
import { tally } from "../ha/protection.js";
import { protectionOf } from "../ha/verdicts.js";
import { can } from "../state/permissions.js";
import { configured, votes } from "../state/quorum.js";
import { guests, isManaged, type NodeProps, storages } from "../state/resources.js";
import { href } from "../state/router.js";
import { StorageTable } from "../storage/table.js";
import {
  Button,
  bytes,
  Card,
  count,
  day,
  duration,
  Empty,
  KeyValues,
  Loaded,
  Meter,
  millis,
  percent,
  Status,
  useQuery,
  when,
} from "../ui/index.js";
import { DrainProgress } from "./drain-progress.js";
import { MaintenanceProgress } from "./maintenance-progress.js";

function Usage({ usage }: { usage: NodeUsage }) {
  const space = (label: string, used: bigint, total: bigint) =>
    total > 0n && (
      <Meter label={label} value={Number(used) / Number(total)} text={`${bytes(used)} of ${bytes(total)}`} />
    );
  return (
    <div class="stack">
      <Meter label="CPU" value={usage.cpu} text={`${percent(usage.cpu)} of ${count(usage.cpus, "CPU")}`} />
      {space("Memory", usage.memoryUsedBytes, usage.memoryBytes)}
      {space("Swap", usage.swapUsedBytes, usage.swapBytes)}
      {space("Root file system", usage.rootUsedBytes, usage.rootBytes)}
      <KeyValues
        items={[
          ["Load average", usage.loadAverages.map((load) => load.toFixed(2)).join(", ")],
          ["Uptime", duration(Number(usage.uptimeSeconds) * 1000)],
        ]}
      />
    </div>
  );
}

function System({ node }: NodeProps) {
  const { name } = node;
  const query = useQuery((signal) => client(ClusterService, name).getNode({}, { signal }), [name, node.state], {
    every: 15_000,
  });
  // guestd may be one of the daemons that are down.
  const host = useQuery((signal) => client(UsageService, name).getNodeStatus({}, { signal }), [name, node.state]).data;
  const entry = configured.value?.nodes.find((one) => one.name === name);
  return (
    <Loaded query={query}>
      {({ version, daemons }) => {
        const down = daemons.filter(({ serving }) => !serving);
        const states = down.map((daemon) => (
          <p key={daemon.name}>
            <Status tone="warn">{`${daemon.name}: ${daemon.reason}`}</Status>
          </p>
        ));
        return (
          <KeyValues
            items={[
              ["Quorate", version],
              [
                "Daemons",
                down.length ? states : <Status key="all" tone="good">{`All ${daemons.length} serving`}</Status>,
              ],
              !!host && ["Kernel", host.kernelRelease],
              !!host && [
                "Processor",
                `${host.cpuModel} (${count(host.cpuSockets, "socket")}, ${count(host.cpuCores, "core")})`,
              ],
              !!entry && ["Membership", `Node ID ${entry.nodeId}, ${count(entry.votes, "vote")}`],
              !!entry?.gatewayAddress && ["API address", entry.gatewayAddress],
              !!entry?.certificateExpires && ["Certificate expires", day(millis(entry.certificateExpires))],
              ["HA", node.haState.replace(/^./, (first) => first.toUpperCase()) || "Not in use"],
            ]}
          />
        );
      }}
    </Loaded>
  );
}

function Offline({ name }: { name: string }) {
  const since = millis(votes.value?.nodes.find((one) => one.name === name)?.since);
  const own = guests.value.filter((guest) => guest.node === name && !guest.template);
  const managed = own.filter(isManaged);
  return (
    <Card>
      <Empty
        title={`${name} is offline${since ? ` since ${when(since)}` : ""}`}
        icon="node"
        action={own.length > 0 && <Button href={href.node(name, "guests")}>Show its guests</Button>}
      >
        Check its power and network. It rejoins by itself when it is back.
        {managed.length > 0 && ` Its HA guests: ${tally(managed.map(protectionOf))}.`}
        {own.length > managed.length &&
          ` ${count(own.length - managed.length, "guest without HA waits", "guests without HA wait")} for it.`}
      </Empty>
    </Card>
  );
}

/** The view. */
export function NodeSummary({ node }: NodeProps) {
  const { name, usage } = node;
  if (node.state === State.OFFLINE) {
    return (
      <div class="stack">
        <MaintenanceProgress node={node} />
        <Offline name={name} />
      </div>
    );
  }
  const own = storages.value.filter((storage) => storage.node === name);
  return (
    <div class="stack">
      <MaintenanceProgress node={node} />
      {can("/", "Sys.Audit") && <DrainProgress node={name} />}
      <div class="grid">
        <Card title="Usage">
          {usage ? (
            <Usage usage={usage} />
          ) : (
            <Empty title="The node does not report its usage">Its guestd is down.</Empty>
          )}
        </Card>
        <Card title="System">
          <System node={node} />
        </Card>
      </div>
      {usage && <NodeCharts node={name} />}
      {own.length > 0 && (
        <Card title="Storages" flush>
          <StorageTable rows={own} />
        </Card>
      )}
    </div>
  );
}
