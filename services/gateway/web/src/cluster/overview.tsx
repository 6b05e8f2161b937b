// The cluster at a glance: quorum, health, capacity, nodes and the latest log entries.
import "./cluster.css";

import { GuestResource_State as GuestState } from "../../gen/quorate/usage/v1/usage_pb.js";
import { needsAttention, tally } from "../ha/protection.js";
import { protectionOf } from "../ha/verdicts.js";
import { CapacityWarning } from "../placement/capacity.js";
import { can } from "../state/permissions.js";
import { votes } from "../state/quorum.js";
import { guests, isContainer, isRunning, nodes, storages } from "../state/resources.js";
import { href } from "../state/router.js";
import { session } from "../state/session.js";
import { distinctStorages } from "../storage/space.js";
import { bytes, Card, count, Meter, Notice, percent, Stat } from "../ui/index.js";
import { HealthCard } from "./health.js";
import { RecentLog } from "./log.js";
import { NodeTable } from "./nodes.js";
import { QuorumCard } from "./quorum.js";

const sum = <T,>(items: T[], of: (item: T) => number | bigint) =>
  items.reduce((total, item) => total + Number(of(item)), 0);

/** The resources of the nodes that report their usage. */
function Capacity() {
  const usages = nodes.value.flatMap(({ usage }) => usage ?? []);
  const spaces = distinctStorages(storages.value);
  const cpus = sum(usages, (usage) => usage.cpus);
  const busy = sum(usages, (usage) => usage.cpu * usage.cpus) / cpus;
  const space = (label: string, used: number, total: number) =>
    total > 0 && <Meter label={label} value={used / total} text={`${bytes(used)} of ${bytes(total)}`} />;
  if (!cpus && spaces.length === 0) return null;
  return (
    <Card title="Capacity">
      <div class="cluster-meters">
        {cpus > 0 && <Meter label="CPU" value={busy} text={`${percent(busy)} of ${count(cpus, "CPU")}`} />}
        {space(
          "Memory",
          sum(usages, (usage) => usage.memoryUsedBytes),
          sum(usages, (usage) => usage.memoryBytes),
        )}
        {space(
          "Storage",
          sum(spaces, (storage) => storage.usedBytes),
          sum(spaces, (storage) => storage.totalBytes),
        )}
      </div>
    </Card>
  );
}

function GuestCounts() {
  const real = guests.value.filter(({ template }) => !template);
  const running = real.filter(isRunning).length;
  const unknown = real.filter(({ state }) => state === GuestState.UNSPECIFIED).length;
  const containers = real.filter(isContainer).length;
  const verdicts = real.filter(({ haState }) => haState).map(protectionOf);
  const all = href.cluster("guests");
  return (
    <div class="stats">
      <Stat
        label="VMs and containers"
        value={real.length}
        hint={`${count(real.length - containers, "VM")}, ${count(containers, "container")}`}
        href={all}
      />
      <Stat label="Running" value={running} hint={`${real.length - running - unknown} stopped`} href={all} />
      {unknown > 0 && <Stat label="Unknown" value={unknown} hint="their node does not report" tone="warn" href={all} />}
      <Stat
        label="Under HA"
        value={verdicts.length}
        hint={verdicts.some(Boolean) ? tally(verdicts) : "managed by HA"}
        tone={verdicts.some(needsAttention) ? "warn" : undefined}
        href={can("/", "Sys.Audit") ? href.cluster("ha") : all}
      />
      <Stat label="Templates" value={guests.value.length - real.length} hint="ready to clone" href={all} />
    </div>
  );
}

/** The view. Without `Sys.Audit` it has only the guests, storages and nodes that the user may see. */
export function Overview() {
  const status = votes.value;
  const isAuditor = can("/", "Sys.Audit");
  const isStandalone = status && !status.ringPresent && status.nodes.length === 0;
  return (
    <div class="stack">
      {isStandalone && (
        <Notice title={`${session.value?.node} is not in a cluster.`}>
          Create one with <code>pvecm create NAME</code> on this node, or join one with <code>pvecm add ADDRESS</code>.
        </Notice>
      )}
      <CapacityWarning />
      {isAuditor && (
        <div class="cluster-pair">
          {status && !isStandalone && <QuorumCard status={status} />}
          <HealthCard />
        </div>
      )}
      <GuestCounts />
      <Capacity />
      <Card title="Nodes" flush actions={isAuditor && <a href={href.cluster("nodes")}>Manage</a>}>
        <NodeTable />
      </Card>
      {isAuditor && <RecentLog />}
    </div>
  );
}
