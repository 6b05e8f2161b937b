// The arithmetic of votes, in words.
import { QuorumNode_State as State, type QuorumNode, type QuorumStatus } from "../gen/quorate/quorum/v1/quorum_pb.js";
import { count, list, millis, when } from "./format.js";

/** Configured nodes that are not in the ring. */
export function missing(status: QuorumStatus): QuorumNode[] {
  return status.nodes.filter((node) => node.state !== State.MEMBER && node.name);
}

/** How many nodes may be lost, whichever they are, before nobody may act. */
export function spare(status: QuorumStatus): number {
  const present = status.nodes.filter((node) => node.state === State.MEMBER).map((node) => node.votes);
  let left = status.totalVotes;
  let lost = 0;
  for (const votes of present.sort((a, b) => b - a)) {
    left -= votes;
    if (left < status.quorum) break;
    lost += 1;
  }
  return lost;
}

/** Who is missing and since when. */
export function absent(status: QuorumStatus): string {
  const words = missing(status).map((node) => {
    const since = millis(node.since);
    return since ? `${node.name} (${node.state === State.LEAVING ? "left" : "lost"} ${when(since)})` : `${node.name} (not seen yet)`;
  });
  return words.length ? `Missing: ${list(words)}.` : "";
}

/** Votes that are there, needed and expected, and who is missing. */
export function arithmetic(status: QuorumStatus): string {
  const needed = `${status.totalVotes} of ${count(status.expectedVotes, "vote")} present, ${status.quorum} needed.`;
  return `${needed} ${absent(status)}`.trim();
}

/** What the next losses would mean. */
export function outlook(status: QuorumStatus): string {
  if (!status.quorate) {
    const more = Math.max(1, status.quorum - status.totalVotes);
    return `Until ${count(more, "more vote is", "more votes are")} back, the configuration is read-only and guests cannot be started or migrated. Running guests keep running.`;
  }
  const nodes = spare(status);
  if (nodes === 0) return "If one more node fails, the cluster loses quorum and becomes read-only.";
  return `Quorum survives the failure of any ${nodes === 1 ? "one node" : `${nodes} nodes`}.`;
}
