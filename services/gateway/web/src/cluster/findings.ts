// The findings of the cluster's diagnostics, with one entry per cause.
import { type Finding as Reported, Severity } from "../../gen/quorate/gateway/v1/diagnostics_pb.js";

/** A problem; `node` is empty if it concerns the whole cluster. */
export interface Finding extends Pick<Reported, "id" | "node" | "reason" | "wayOut" | "severity"> {
  /** Its entry in the cluster's list. A node that was just lost has none yet. */
  reported?: Reported;
}

/** A node that is not in the ring. */
export interface LostNode {
  name: string;
  nodeId: number;
  /** How it left, such as "Offline since 10:15". */
  reason: string;
}

/** A leading name, such as `hp1`, `jobs.cfg` or that of a daemon, keeps its case. */
const NAME = /^(\S*[^a-z\s]|(membership|quorum|config|filter|guest|migration|ha|cluster|gateway)d )/;

const sentence = (text: string) =>
  (NAME.test(text) ? text : text.charAt(0).toUpperCase() + text.slice(1)).replace(/\.?$/, ".");

/** The cause and the remedy as sentences. A cause that quotes an error can end with the remedy, which is shown once. */
function worded({ reason, wayOut }: Reported): Pick<Finding, "reason" | "wayOut"> {
  const cause = reason.endsWith(`; ${wayOut}`) ? reason.slice(0, -wayOut.length - 2) : reason;
  return { reason: sentence(cause), wayOut: wayOut && sentence(wayOut) };
}

/**
 * Gives each lost node one finding, and drops its symptoms on other nodes. The ring reports a loss at once, while the
 * diagnostics wait for a timeout, and older releases blame every peer for its link to the lost node.
 */
export function foldFindings(findings: Reported[], lost: LostNode[], quorate: boolean): Finding[] {
  const names = new Set(lost.map(({ name }) => name));
  const ids = new Set(lost.map(({ nodeId }) => String(nodeId)));
  const isSymptom = ({ id, node, reason }: Reported) =>
    (id === "NODE_UNREACHABLE" && names.has(node)) ||
    (id === "NOT_QUORATE" && lost.length > 0 && (names.has(node) || !quorate)) ||
    (id === "LINK_DOWN" && (names.has(node) || ids.has(/to node (\d+)/.exec(reason)?.[1] ?? "")));
  const ifGone = quorate
    ? "If it will not return, recover its guests, and then remove it on its page."
    : "If it will not return, follow the steps under Quorum in the overview.";
  const wayOut = `Check its power and network. It rejoins by itself when it is back. ${ifGone}`;
  return [
    ...lost.map(({ name, reason }) => {
      const reported = findings.find(({ id, node }) => id === "NODE_UNREACHABLE" && node === name);
      const severity = reported?.severity ?? Severity.ERROR;
      return { id: "NODE_OFFLINE", node: name, reason: sentence(reason), wayOut, severity, reported };
    }),
    ...findings
      .filter((finding) => !isSymptom(finding))
      .map((reported) => ({ ...reported, ...worded(reported), reported })),
  ];
}

/** Findings of the same kind and severity, in the order of their first occurrence. */
export function groupFindings(findings: Finding[]): [Finding, ...Finding[]][] {
  const groups = new Map<string, [Finding, ...Finding[]]>();
  for (const finding of findings) {
    const key = finding.id === "NODE_OFFLINE" ? finding.node : `${finding.id} ${finding.severity}`;
    const group = groups.get(key);
    if (group) group.push(finding);
    else groups.set(key, [finding]);
  }
  return [...groups.values()];
}
