// Failover capacity: whether every HA guest finds a place if any one node fails.
import { type GetCapacityResponse, type NodeCapacity, PlacementService } from "../../gen/quorate/ha/v1/placement_pb.js";
import { client } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { onlineNodes } from "../state/resources.js";
import { href } from "../state/router.js";
import {
  Badge,
  Button,
  bytes,
  Card,
  type Column,
  count,
  Dialog,
  Loaded,
  list,
  Meter,
  NodeLink,
  Notice,
  openDialog,
  Status,
  Table,
  useQuery,
} from "../ui/index.js";
import { maySeePlans, PlanTable } from "./plan.js";

/** The summary of the failover capacity, for a user who may see it. */
export const useCapacity = (every: number) =>
  useQuery((signal) => client(PlacementService).getCapacity({ summaryOnly: true }, { signal }), [onlineNodes.value], {
    every,
    watch: ["ha/resources.cfg", "ha/rules.cfg", "datacenter.cfg"],
    enabled: maySeePlans(),
  });

function shortage({ nodes }: GetCapacityResponse): string {
  const needed = nodes.filter(({ quorumLoss }) => quorumLoss).map(({ node }) => node);
  if (needed.length) return `If ${needed.join(" or ")} fails, the cluster has no quorum, which all HA guests need.`;
  const short = nodes.filter(({ unplacedGuests }) => unplacedGuests > 0);
  const worst = count(Math.max(...short.map(({ unplacedGuests }) => unplacedGuests)), "HA guest");
  const names = short.map(({ node }) => node);
  if (names.length === 1) return `If ${names[0]} fails, ${worst} cannot be recovered.`;
  const which = names.length > 4 ? `${names.length} of the nodes` : list(names);
  return `If any one of ${which} fails, up to ${worst} cannot be recovered.`;
}

/** A warning for other views; nothing while the capacity suffices or is unknown. */
export function CapacityWarning() {
  const { data } = useCapacity(10_000);
  if (!data || data.sufficient) return null;
  const link = (
    <Button small href={href.cluster("placement")}>
      Show the plans
    </Button>
  );
  return (
    <Notice tone="warn" title="Not enough failover capacity." actions={link}>
      {shortage(data)}
    </Notice>
  );
}

function PlanDialog({ node, close }: { node: string; close: () => void }) {
  const query = useQuery((signal) => client(PlacementService).getCapacity({ node }, { signal }), [node]);
  return (
    <Dialog title={`If ${node} fails`} close={close} wide footer={<Button onClick={close}>Close</Button>}>
      <p>HA would restart its guests on these nodes, as the cluster is now.</p>
      <Loaded query={query}>
        {({ nodes }) => {
          const { moves = [], unplaced = [] } = nodes.find((one) => one.node === node)?.plan ?? {};
          return <PlanTable label="Recovery plan" moves={moves} unplaced={unplaced} />;
        }}
      </Loaded>
    </Dialog>
  );
}

function Outlook({ node: { haGuests, unplacedGuests, quorumLoss } }: { node: NodeCapacity }) {
  if (quorumLoss) return <Status tone="bad">No quorum for any HA guest</Status>;
  if (haGuests === 0) return <Status tone="off">No HA guest is affected</Status>;
  if (unplacedGuests === 0)
    return <Status tone="good">{count(haGuests, "HA guest finds a place", "HA guests find a place")}</Status>;
  return <Status tone="bad">{`No place for ${unplacedGuests} of ${count(haGuests, "HA guest")}`}</Status>;
}

const COLUMNS: Column<NodeCapacity>[] = [
  {
    title: "Node",
    sort: ({ node }) => node,
    cell: ({ node, online, maintenance }) => (
      <div class="row">
        <NodeLink name={node} />
        {!online && <Badge tone="bad">Offline</Badge>}
        {maintenance && <Badge tone="warn">Maintenance</Badge>}
      </div>
    ),
  },
  {
    title: "Memory assigned",
    optional: true,
    sort: ({ memoryAssignedBytes }) => memoryAssignedBytes,
    cell: ({ node, memoryAssignedBytes: assigned, memoryCapacityBytes: capacity }) =>
      capacity ? (
        <Meter
          compact
          label={`Assigned memory of ${node}`}
          value={Number(assigned) / Number(capacity)}
          text={`${bytes(assigned)} of ${bytes(capacity)}`}
        />
      ) : (
        bytes(assigned)
      ),
  },
  {
    title: "Free for guests",
    optional: true,
    align: "right",
    sort: ({ memoryFreeBytes }) => memoryFreeBytes ?? 0n,
    cell: ({ memoryFreeBytes }) => (memoryFreeBytes === undefined ? "Unknown" : bytes(memoryFreeBytes)),
  },
  { title: "If it fails", sort: ({ unplacedGuests }) => unplacedGuests, cell: (node) => <Outlook node={node} /> },
  {
    title: "Plan",
    hideTitle: true,
    align: "right",
    cell: ({ node, haGuests }) =>
      haGuests > 0 && (
        <Button small onClick={() => void openDialog((close) => <PlanDialog node={node} close={close} />)}>
          Plan<span class="sr-only"> for {node}</span>
        </Button>
      ),
  },
];

function Verdict({ capacity }: { capacity: GetCapacityResponse }) {
  if (!capacity.sufficient) {
    return (
      <Notice tone="warn" title="Not enough failover capacity.">
        {shortage(capacity)} A node's plan says which guests, and why.
      </Notice>
    );
  }
  if (capacity.nodes.every(({ haGuests }) => haGuests === 0)) return <Notice>No HA guest is running.</Notice>;
  return <Notice tone="good">Every HA guest finds a place if any one node fails.</Notice>;
}

/** The answer, and each node's plan. */
export function Capacity() {
  const query = useCapacity(5000);
  return (
    <Card
      title="Failover capacity"
      flush
      actions={query.data?.required && <Badge tone="busy">Required for starts</Badge>}
    >
      <Loaded query={query}>
        {(capacity) => (
          <>
            <Verdict capacity={capacity} />
            {capacity.warnings.length > 0 && <p class="muted">{capacity.warnings.map(sentence).join(" ")}</p>}
            <Table label="Failover capacity" rows={capacity.nodes} rowKey={({ node }) => node} columns={COLUMNS} />
          </>
        )}
      </Loaded>
    </Card>
  );
}
