// A guest's Placement tab: why it would go to one node, and not to the others.
import { useState } from "preact/hooks";

import {
  type NodeVerdict,
  NodeVerdict_Outcome as Outcome,
  PlacementService,
  ExplainGuestRequest_Scenario as Scenario,
} from "../../gen/quorate/ha/v1/placement_pb.js";
import { client } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { failsOver } from "../ha/protection.js";
import { protectionOf } from "../ha/verdicts.js";
import { type GuestProps, onlineNodes } from "../state/resources.js";
import { Badge, Card, type Column, Loaded, NodeLink, Notice, Segmented, Status, Table, useQuery } from "../ui/index.js";

const SCENARIOS = [
  { value: Scenario.UNSPECIFIED, label: "Now" },
  { value: Scenario.DRAIN, label: "In maintenance" },
  { value: Scenario.FAILURE, label: "After a failure" },
];

function Conclusion({ guest, scenario, chosen }: GuestProps & { scenario: Scenario; chosen: string }) {
  const { node, haState } = guest;
  if (scenario === Scenario.UNSPECIFIED) {
    if (!chosen) return <Notice tone="warn">No node meets all its needs and rules.</Notice>;
    if (chosen === node) return <Notice tone="good">It is well placed on {node}.</Notice>;
    return (
      <Notice>
        {chosen} would suit it better than {node}.
      </Notice>
    );
  }
  const event = scenario === Scenario.DRAIN ? `If ${node} is drained` : `If ${node} fails`;
  if (!chosen) return <Notice tone="warn">{event}, it fits on no other node.</Notice>;
  if (scenario === Scenario.DRAIN)
    return (
      <Notice tone="good">
        {event}, it is migrated to {chosen}.
      </Notice>
    );
  if (haState && haState !== "ignored")
    return (
      <Notice tone={failsOver(protectionOf(guest)) ? "good" : undefined}>
        {event}, HA's plan has a place for it on {chosen}.
      </Notice>
    );
  return (
    <Notice>
      {event}, it waits for that node. Under HA, its place would be on {chosen}.
    </Notice>
  );
}

function Judgement({ outcome }: { outcome: Outcome }) {
  if (outcome === Outcome.CHOSEN) return <Status tone="good">Best</Status>;
  return outcome === Outcome.POSSIBLE ? <Status tone="off">Possible</Status> : <Status tone="bad">Excluded</Status>;
}

/** The verdict on every node, for three situations. */
export function GuestPlacement({ guest }: GuestProps) {
  const [scenario, setScenario] = useState<Scenario>(Scenario.UNSPECIFIED);
  const { vmid } = guest;
  const query = useQuery(
    (signal) => client(PlacementService).explainGuest({ vmid, scenario }, { signal }),
    [vmid, scenario, guest.node, onlineNodes.value],
    { every: 5000, watch: ["ha/rules.cfg", "ha/groups.cfg"] },
  );
  const columns: Column<NodeVerdict>[] = [
    {
      title: "Node",
      width: 180,
      cell: ({ node }) => (
        <div class="row">
          <NodeLink name={node} />
          {node === guest.node && <Badge>Current</Badge>}
        </div>
      ),
    },
    { title: "Verdict", width: 120, cell: ({ outcome }) => <Judgement outcome={outcome} /> },
    { title: "Why", cell: ({ summary }) => sentence(summary) },
  ];
  const choice = <Segmented label="Situation" value={scenario} options={SCENARIOS} onChange={setScenario} />;
  return (
    <Card title="Why here?" flush actions={choice}>
      <Loaded query={query}>
        {({ chosen, nodes }) => (
          <>
            <Conclusion guest={guest} scenario={scenario} chosen={chosen} />
            <Table label="Verdict on each node" rows={nodes} rowKey={({ node }) => node} columns={columns} wrap />
          </>
        )}
      </Loaded>
    </Card>
  );
}
