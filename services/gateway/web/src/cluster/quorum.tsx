// Quorum at a glance: the votes that are present, and how many are needed.
import {
  QuorumDevice_Vote as DeviceVote,
  type QuorumStatus,
  QuorumNode_State as State,
} from "../../gen/quorate/quorum/v1/quorum_pb.js";
import { arithmetic, outlook } from "../state/quorum.js";
import { Card, millis, Status, when } from "../ui/index.js";

/** Above this many votes, the boxes have no names. */
const NAMED_MAX = 9;
/** Above this many votes, each voter has one box. */
const BOXES_MAX = 128;

/** One box per vote, those present first, and a line where there are enough. */
function Ballot({ status }: { status: QuorumStatus }) {
  const { nodes, device, quorum } = status;
  const voters = nodes.map(({ name, nodeId, votes, state }) => ({
    name: name || `node ${nodeId}`,
    votes,
    present: state === State.MEMBER,
  }));
  if (device) voters.push({ name: "QDevice", votes: device.votes, present: device.vote === DeviceVote.GRANTED });
  voters.sort((a, b) => Number(b.present) - Number(a.present));
  const isWeighted = voters.reduce((sum, { votes }) => sum + votes, 0) > BOXES_MAX;
  const boxes = voters.flatMap((voter) =>
    isWeighted ? [voter] : Array.from({ length: voter.votes }, () => ({ ...voter, votes: 1 })),
  );
  let counted = 0;
  return (
    <div class="cluster-ballot" role="img" aria-label={arithmetic(status)}>
      {boxes.map(({ name, votes, present }, index) => {
        const isEnough = counted < quorum && counted + votes >= quorum;
        counted += votes;
        return (
          <span
            key={index}
            title={name}
            class={`cluster-vote ${present ? "present" : "absent"} ${isEnough ? "enough" : ""}`}
          >
            {boxes.length <= NAMED_MAX && name}
          </span>
        );
      })}
    </div>
  );
}

/** The quorum card of the overview. */
export function QuorumCard({ status }: { status: QuorumStatus }) {
  const { expectedOverride: override, device } = status;
  return (
    <Card title="Quorum" actions={status.since && <span class="muted">since {when(millis(status.since))}</span>}>
      <p class="cluster-verdict">
        <Status tone={status.quorate ? "good" : "bad"}>{status.quorate ? "Quorate" : "No quorum"}</Status>
      </p>
      <Ballot status={status} />
      <p>{arithmetic(status)}</p>
      <p class="muted">{outlook(status)}</p>
      {!status.quorate && (
        <p>
          Start the missing nodes, or repair the network. Only if they are powered off and will stay off, run{" "}
          <code>pvecm expected {status.totalVotes}</code> as root on this node. The cluster then accepts changes, and HA
          recovers its guests.
        </p>
      )}
      {device?.error && <Status tone="warn">QDevice: {device.error}</Status>}
      {override && (
        <Status tone="warn">
          Expected votes are overridden to {override.expectedVotes} until{" "}
          {override.expires ? when(millis(override.expires)) : "the next restart"}.
        </Status>
      )}
    </Card>
  );
}
