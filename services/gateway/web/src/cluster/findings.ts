// The findings of the cluster's diagnostics, with one entry per cause.

/** A problem; `node` is empty if it concerns the whole cluster. */
export interface Finding {
  id: string;
  node: string;
  reason: string;
  wayOut: string;
}

/** A node that is not in the ring. */
export interface LostNode {
  name: string;
  nodeId: number;
  /** How it left, such as "Offline since 10:15". */
  reason: string;
}

/** Remedies that are possible without a shell. */
const REMEDIES: Record<string, string> = {
  NODE_UNREACHABLE: "Check that the node is running and that TCP 8006 is open between the nodes.",
  NOT_QUORATE: "Bring the missing nodes back.",
  STORAGE_OFFLINE: "Bring the storage back, or disable it in its settings.",
};

const sentence = (text: string) =>
  (/^(it|its|the|a|an|link|storage|check|run|set|use|free|move|see|bring|correct|give|remove|upgrade)\b/.test(text)
    ? text.charAt(0).toUpperCase() + text.slice(1)
    : text
  ).replace(/\.?$/, ".");

/**
 * Gives each lost node one finding, and drops its symptoms on other nodes. The ring reports a loss at once, while the
 * diagnostics wait for a timeout, and older releases blame every peer for its link to the lost node.
 */
export function foldFindings(findings: Finding[], lost: LostNode[], quorate: boolean): Finding[] {
  const names = new Set(lost.map(({ name }) => name));
  const ids = new Set(lost.map(({ nodeId }) => String(nodeId)));
  const isSymptom = ({ id, node, reason }: Finding) =>
    (id === "NODE_UNREACHABLE" && names.has(node)) ||
    (id === "NOT_QUORATE" && lost.length > 0 && (names.has(node) || !quorate)) ||
    (id === "LINK_DOWN" && (names.has(node) || ids.has(/to node (\d+)/.exec(reason)?.[1] ?? "")));
  const wayOut = "Check its power and network. It rejoins by itself when it is back.";
  return [
    ...lost.map(({ name, reason }) => ({ id: "NODE_OFFLINE", node: name, reason: sentence(reason), wayOut })),
    ...findings
      .filter((finding) => !isSymptom(finding))
      .map(({ id, node, reason, wayOut }) => ({
        id,
        node,
        reason: sentence(reason),
        wayOut: REMEDIES[id] ?? (wayOut && sentence(wayOut)),
      })),
  ];
}

/** Findings of the same kind, in the order of their first occurrence. */
export function groupFindings(findings: Finding[]): [Finding, ...Finding[]][] {
  const groups = new Map<string, [Finding, ...Finding[]]>();
  for (const finding of findings) {
    const key = finding.id === "NODE_OFFLINE" ? finding.node : finding.id;
    const group = groups.get(key);
    if (group) group.push(finding);
    else groups.set(key, [finding]);
  }
  return [...groups.values()];
}
