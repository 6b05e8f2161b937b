// The cluster's votes and configured nodes, and their arithmetic in words.
import { computed, effect, signal } from "@preact/signals";

import type { GetClusterResponse } from "../../gen/quorate/gateway/v1/gateway_pb.js";
import {
  type QuorumNode,
  QuorumService,
  type QuorumStatus,
  QuorumNode_State as State,
} from "../../gen/quorate/quorum/v1/quorum_pb.js";
import { client } from "../api/client.js";
import { isSilent } from "../api/errors.js";
import { count, list, millis, when } from "../ui/format.js";
import { onConfigChange } from "./config.js";
import { follow, silentSince } from "./connection.js";
import { can } from "./permissions.js";
import { onlineNodes } from "./resources.js";

/** The votes as this node counts them; undefined if they are unknown or the user lacks `Sys.Audit`. */
export const votes = signal<QuorumStatus | undefined>(undefined);
/** The configured nodes, with the addresses of their gateways. */
export const configured = signal<GetClusterResponse | undefined>(undefined);

/** Why nothing can be changed at present; empty if changes are possible. */
export const readOnly = computed(() => {
  if (silentSince.value) return "The node is not responding.";
  return votes.value?.ringPresent && !votes.value.quorate ? "No quorum: the cluster is read-only." : "";
});

const mayAudit = computed(() => can("/", "Sys.Audit"));

/** Keeps `votes` and `configured` current until `stop` aborts. */
export function watchQuorum(stop: AbortSignal): void {
  const readNodes = async () => {
    // After a failure, the known addresses are the way to the other nodes.
    const cluster = await import("../../gen/quorate/gateway/v1/gateway_pb.js")
      .then(({ ClusterService }) => client(ClusterService).getCluster({}, { signal: stop }))
      .catch(() => undefined);
    if (cluster) configured.value = cluster;
  };
  const setVotes = (status?: QuorumStatus) => {
    votes.value = status;
  };
  const watchVotes = effect(() => {
    if (!mayAudit.value) return setVotes();
    const controller = new AbortController();
    void follow(
      controller.signal,
      (signal) => client(QuorumService).watch({}, { signal }),
      ({ status }) => setVotes(status),
      (error) => isSilent(error) || setVotes(),
    );
    return () => controller.abort();
  });
  for (const end of [watchVotes, onConfigChange(["corosync.conf"], readNodes), onlineNodes.subscribe(readNodes)]) {
    stop.addEventListener("abort", () => end());
  }
}

/** The configured nodes that are not in the ring. */
export function missing(status: QuorumStatus): QuorumNode[] {
  return status.nodes.filter((node) => node.state !== State.MEMBER && node.name);
}

/** How many nodes may fail, whichever they are, without a loss of quorum. */
export function spare(status: QuorumStatus): number {
  const present = status.nodes.filter((node) => node.state === State.MEMBER).map((node) => node.votes);
  let left = status.totalVotes;
  let lost = 0;
  for (const weight of present.sort((a, b) => b - a)) {
    left -= weight;
    if (left < status.quorum) break;
    lost += 1;
  }
  return lost;
}

/** Which nodes are missing, and since when. */
export function absent(status: QuorumStatus): string {
  const words = missing(status).map((node) => {
    const since = millis(node.since);
    return since
      ? `${node.name} (${node.state === State.LEAVING ? "left" : "lost"} ${when(since)})`
      : `${node.name} (not seen yet)`;
  });
  return words.length ? `Missing: ${list(words)}.` : "";
}

/** The present, expected and needed votes, and the missing nodes. */
export function arithmetic(status: QuorumStatus): string {
  return `${status.totalVotes} of ${count(status.expectedVotes, "vote")} present, ${status.quorum} needed. ${absent(status)}`.trim();
}

/** What the next failures would mean. */
export function outlook(status: QuorumStatus): string {
  if (!status.quorate) {
    const more = count(Math.max(1, status.quorum - status.totalVotes), "more vote is", "more votes are");
    return `Until ${more} back, the configuration is read-only and guests cannot be started or migrated. Running guests keep running, unless HA manages them.`;
  }
  const nodes = spare(status);
  if (nodes === 0) return "If one more node fails, the cluster loses quorum and becomes read-only.";
  return `Quorum survives the failure of any ${nodes === 1 ? "one node" : `${nodes} nodes`}.`;
}
