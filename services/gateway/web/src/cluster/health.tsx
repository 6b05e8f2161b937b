// The diagnostics of all nodes, as `pvecm doctor` runs them.
import "./cluster.css";

import { DiagnosticsService, type NodeFacts } from "../../gen/quorate/gateway/v1/diagnostics_pb.js";
import { QuorumNode_State as State } from "../../gen/quorate/quorum/v1/quorum_pb.js";
import { client } from "../api/client.js";
import { missing, votes } from "../state/quorum.js";
import { href } from "../state/router.js";
import {
  Button,
  bytes,
  Card,
  type Column,
  count,
  day,
  ErrorState,
  Icon,
  Loading,
  latency,
  millis,
  NodeLink,
  Status,
  span,
  Table,
  type Tone,
  useQuery,
  when,
} from "../ui/index.js";
import { type Finding, foldFindings, groupFindings } from "./findings.js";

/** Examines the cluster periodically, and whenever a node leaves or returns. */
function useHealth() {
  const status = votes.value;
  const lost = (status ? missing(status) : []).map(({ name, nodeId, state, since }) => ({
    name,
    nodeId,
    reason: since
      ? `${state === State.LEAVING ? "Shut down at" : "Offline since"} ${when(millis(since))}`
      : "Offline, and not seen since this node started",
  }));
  const membership = lost.map(({ name }) => name).join();
  const query = useQuery(
    (signal) => client(DiagnosticsService).examineCluster({}, { signal, timeoutMs: 30_000 }),
    [membership],
    { every: 30_000 },
  );
  const nameOf = (text: string, id: string) => status?.nodes.find(({ nodeId }) => nodeId === Number(id))?.name || text;
  const findings = foldFindings(query.data?.findings ?? [], lost, status?.quorate ?? true);
  return {
    query,
    findings: findings.map((one) => ({ ...one, reason: one.reason.replace(/(?<=to )node (\d+)/, nameOf) })),
  };
}

function Headline({ finding, tone }: { finding: Finding; tone: Tone }) {
  return (
    <Status tone={finding.id === "NODE_OFFLINE" ? "bad" : tone}>
      <span>
        {finding.node && (
          <strong>
            <NodeLink name={finding.node} />:{" "}
          </strong>
        )}
        {finding.reason}
      </span>
    </Status>
  );
}

function FindingList({
  groups,
  tone = "warn",
  brief,
}: {
  groups: ReturnType<typeof groupFindings>;
  tone?: Tone;
  brief?: boolean;
}) {
  return (
    <ul class="cluster-findings">
      {groups.map(([first, ...similar]) => (
        <li key={first.id + first.node}>
          <Headline finding={first} tone={tone} />
          {brief ? (
            <p class="muted">
              {similar.length > 0 && `And ${count(similar.length, "similar finding")}. `}
              {first.wayOut}
            </p>
          ) : (
            <>
              {similar.length > 0 && (
                <details open={similar.length < 4}>
                  <summary>{count(similar.length, "similar finding")}</summary>
                  {similar.map((finding) => (
                    <p key={finding.node + finding.reason}>
                      <Headline finding={finding} tone={tone} />
                      {finding.wayOut !== first.wayOut && <span class="muted"> {finding.wayOut}</span>}
                    </p>
                  ))}
                </details>
              )}
              <p class="muted">
                {first.wayOut} <code>{first.id}</code>
              </p>
            </>
          )}
        </li>
      ))}
    </ul>
  );
}

/** What the absence of findings means. */
const CHECKS = [
  "All nodes respond",
  "Daemons are serving",
  "Links are up",
  "Configuration agrees",
  "Clocks and versions agree",
  "Storages are online",
  "Disks have space",
  "Certificates are valid",
];

function Verdict({ query, findings }: ReturnType<typeof useHealth>) {
  if (query.error) return <ErrorState error={query.error} retry={query.reload} />;
  if (findings.length > 0) return null;
  if (!query.data) return <Loading />;
  return (
    <>
      <p class="cluster-verdict">
        <Status tone="good">No problems found</Status>
      </p>
      <ul class="cluster-checks">
        {CHECKS.map((check) => (
          <li key={check}>
            <Icon name="check" /> {check}
          </li>
        ))}
      </ul>
    </>
  );
}

/** The first findings, for the overview. */
export function HealthCard() {
  const health = useHealth();
  const groups = groupFindings(health.findings);
  return (
    <Card
      title="Health"
      actions={
        <a href={href.cluster("health")}>{groups.length > 3 ? `All ${health.findings.length} findings` : "Details"}</a>
      }
    >
      <FindingList groups={groups.slice(0, 3)} brief />
      <Verdict {...health} />
    </Card>
  );
}

const FACTS: Column<NodeFacts>[] = [
  { title: "Node", cell: ({ name }) => <NodeLink name={name} /> },
  {
    title: "Daemons",
    cell({ daemons }) {
      const serving = daemons.filter((daemon) => daemon.serving).length;
      return (
        <Status tone={serving === daemons.length ? "good" : "warn"}>{`${serving} of ${daemons.length} serving`}</Status>
      );
    },
  },
  {
    title: "Config store",
    cell: (facts) => (
      <Status tone={facts.treeSynchronised ? "good" : "warn"}>
        {facts.treeSynchronised ? "In sync" : "Not in sync"}
      </Status>
    ),
  },
  { title: "Version", optional: true, cell: ({ version }) => version },
  {
    title: "fsync latency",
    optional: true,
    align: "right",
    cell: ({ syncTime }) => (syncTime ? latency(span(syncTime)) : "–"),
  },
  {
    title: "Free space",
    optional: true,
    align: "right",
    cell: ({ freeBytes }) => (freeBytes === undefined ? "–" : bytes(freeBytes)),
  },
  {
    title: "Certificate expires",
    optional: true,
    cell: ({ certificateEnds: end }) => (end ? day(millis(end)) : "–"),
  },
];

/** All findings with their remedies, and the facts that the nodes reported. */
export function Health() {
  const health = useHealth();
  const { data, reload } = health.query;
  const again = (
    <Button icon="refresh" onClick={reload}>
      Check again
    </Button>
  );
  return (
    <div class="stack">
      <Card title="Findings" actions={again}>
        <FindingList groups={groupFindings(health.findings)} />
        <Verdict {...health} />
      </Card>
      {data && data.warnings.length > 0 && (
        <Card title="Remarks">
          <FindingList groups={groupFindings(foldFindings(data.warnings, [], true))} tone="off" />
        </Card>
      )}
      {data && (
        <Card title="Examined nodes" flush>
          <Table label="Examined nodes" rows={data.nodes} rowKey={({ name }) => name} columns={FACTS} />
        </Card>
      )}
    </div>
  );
}
