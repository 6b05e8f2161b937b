// High availability of the cluster: the manager, the resources, the nodes' agents, groups and rules.
import {
  type GetStatusResponse,
  type Group,
  HaService,
  type Node,
  type Resource,
} from "../../gen/quorate/ha/v1/ha_pb.js";
import { client } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { CapacityWarning } from "../placement/capacity.js";
import { can } from "../state/permissions.js";
import {
  Badge,
  Card,
  type Column,
  Loaded,
  NodeLink,
  Notice,
  Stat,
  Status,
  Table,
  Time,
  duration,
  millis,
  span,
  useQuery,
} from "../ui/index.js";
import { Groups } from "./groups.js";
import "./ha.css";
import { needsAttention, tally } from "./protection.js";
import { Resources } from "./resources.js";
import { Rules } from "./rules.js";
import { describeState } from "./settings.js";

function Agents({ status: { nodes, services, master } }: { status: GetStatusResponse }) {
  const columns: Column<Node>[] = [
    {
      title: "Node",
      cell: ({ name }) => (
        <div class="row">
          <NodeLink name={name} />
          {name === master && <Badge>Manager</Badge>}
        </div>
      ),
    },
    { title: "Agent", cell: ({ state }) => <Status tone={describeState(state)[0]}>{describeState(state)[1]}</Status> },
    {
      title: "Seen by the manager as",
      cell: ({ managerState }) =>
        managerState === "fence" ? "Being fenced" : managerState.replace(/^./, (first) => first.toUpperCase()),
      optional: true,
    },
    { title: "Last report", cell: ({ time }) => time && <Time ms={millis(time)} />, optional: true },
    {
      title: "Guests",
      cell: ({ name }) => services.filter(({ node }) => node === name).length,
      width: 70,
      align: "right",
    },
  ];
  return (
    <Card title="Nodes" flush>
      <Table label="HA agents" rows={nodes} rowKey={({ name }) => name} columns={columns} wrap />
    </Card>
  );
}

function Summary({ status: { master, masterActive, services, takeover } }: { status: GetStatusResponse }) {
  const verdicts = services.map(({ protection }) => protection);
  const troubled = verdicts.filter(needsAttention);
  return (
    <div class="stats">
      <Stat
        label="Manager"
        value={master || "None"}
        hint={masterActive ? "Active" : services.length ? "Not active" : "Starts with the first resource"}
        tone={!masterActive && services.length ? "warn" : undefined}
      />
      <Stat label="Resources" value={String(services.length)} hint={tally(verdicts)} />
      <Stat
        label="Need attention"
        value={String(troubled.length)}
        tone={troubled.length ? "warn" : undefined}
        hint={tally(troubled)}
      />
      {takeover && (
        <Stat label="Failover" value={duration(span(takeover))} hint="From a node failure to the recovery" />
      )}
    </div>
  );
}

/** The HA page of the cluster. */
export function HaPage() {
  const ha = client(HaService);
  const mayAudit = can("/", "Sys.Audit");
  const status = useQuery((signal) => ha.getStatus({}, { signal }), [], { every: 2000, watch: "ha/manager_status" });
  const load = async (signal: AbortSignal) => {
    const [{ resources }, groups] = await Promise.all([
      ha.listResources({}, { signal }),
      mayAudit ? ha.listGroups({}, { signal }) : undefined,
    ]);
    return { resources, groups: groups?.groups ?? [] };
  };
  const config = useQuery(load, [mayAudit], { watch: ["ha/resources.cfg", "ha/groups.cfg"] });
  const reload = () => {
    status.reload();
    config.reload();
  };
  const content = (status: GetStatusResponse, resources: Resource[], groups: Group[]) => (
    <div class="stack">
      {!status.quorate && (
        <Notice tone="bad" title="No quorum.">
          HA cannot act from {status.node}. The HA guests of a partition without quorum stop when their lease expires.
        </Notice>
      )}
      {status.mistakes.map((text) => (
        <Notice key={text} tone="warn">
          {sentence(text)}
        </Notice>
      ))}
      <CapacityWarning />
      <Summary status={status} />
      <Resources services={status.services} resources={resources} groups={groups} reload={reload} />
      {mayAudit && <Rules resources={resources} />}
      {status.nodes.length > 0 && <Agents status={status} />}
      {mayAudit && <Groups groups={groups} resources={resources} reload={reload} />}
    </div>
  );
  return (
    <Loaded query={status}>
      {(status) => <Loaded query={config}>{({ resources, groups }) => content(status, resources, groups)}</Loaded>}
    </Loaded>
  );
}
