// The cluster's list of findings, which `pvecm doctor` also prints.
import "./cluster.css";

import { DiagnosticsService, type NodeFacts, Severity } from "../../gen/quorate/gateway/v1/diagnostics_pb.js";
import { QuorumNode_State as State } from "../../gen/quorate/quorum/v1/quorum_pb.js";
import { client } from "../api/client.js";
import { silentSince } from "../state/connection.js";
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
  Loaded,
  Loading,
  latency,
  millis,
  NodeLink,
  Status,
  span,
  Table,
  Time,
  useQuery,
  when,
} from "../ui/index.js";
import { FindingList } from "./finding-list.js";
import { foldFindings, groupFindings } from "./findings.js";
import { Mutes } from "./mutes.js";

/** Reads the findings periodically, and whenever a node leaves or returns. */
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
    (signal) => client(DiagnosticsService).listFindings({}, { signal, timeoutMs: 30_000 }),
    [membership],
    { every: 5000 },
  );
  const nameOf = (text: string, id: string) => status?.nodes.find(({ nodeId }) => nodeId === Number(id))?.name || text;
  const all = foldFindings(query.data?.findings ?? [], lost, status?.quorate ?? true).map((one) => ({
    ...one,
    reason: one.reason.replace(/(?<=to )node (\d+)/, nameOf),
  }));
  const open = all.filter(({ reported }) => !reported?.mute);
  return {
    query,
    membership,
    problems: open.filter(({ severity }) => severity !== Severity.INFO),
    notes: open.filter(({ severity }) => severity === Severity.INFO),
    muted: all.filter(({ reported }) => reported?.mute),
    unverified: foldFindings(query.data?.unverified ?? [], [], true),
  };
}

/** What the list means if it is empty or not current. */
function Verdict({ query, problems, muted, unverified }: ReturnType<typeof useHealth>) {
  const isStale = Boolean(query.error || silentSince.value);
  if (!isStale && problems.length > 0) return null;
  if (!isStale && !query.data) return <Loading />;
  const isUnknown =
    isStale || unverified.some(({ severity, reported }) => severity !== Severity.INFO && !reported?.mute);
  const good = muted.length ? `No problems except ${count(muted.length, "muted finding")}` : "No problems found";
  return (
    <div>
      <p class="cluster-verdict">
        <Status tone={isUnknown ? "warn" : "good"}>{isUnknown ? "Health is unknown" : good}</Status>
      </p>
      {query.error !== undefined && <ErrorState error={query.error} retry={query.reload} />}
    </div>
  );
}

/** The verdict, the problems and the age of the list. */
function Problems({ health, brief }: { health: ReturnType<typeof useHealth>; brief?: boolean }) {
  const { data, reload } = health.query;
  const groups = groupFindings(health.problems);
  return (
    <div class="stack">
      <Verdict {...health} />
      <FindingList groups={brief ? groups.slice(0, 3) : groups} brief={brief} changed={reload} />
      {data && (
        <small class="muted">
          Last checked: <Time ms={millis(data.examined)} />
        </small>
      )}
    </div>
  );
}

/** The first findings, for the overview. */
export function HealthCard() {
  const health = useHealth();
  const more = groupFindings(health.problems).length > 3 ? `All ${health.problems.length} findings` : "Details";
  return (
    <Card title="Health" actions={<a href={href.cluster("health")}>{more}</a>}>
      <Problems health={health} brief />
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
  // An examination is expensive, so it is not polled. It also refreshes the list.
  const facts = useQuery(
    (signal) => client(DiagnosticsService).examineCluster({}, { signal, timeoutMs: 30_000 }).finally(reload),
    [health.membership],
  );
  const others = [
    ["Earlier findings that cannot be checked now", health.unverified],
    ["Notes", health.notes],
    ["Muted findings", health.muted],
  ] as const;
  const again = (
    <Button icon="refresh" onClick={facts.reload}>
      Check again
    </Button>
  );
  return (
    <div class="stack">
      <Card title="Findings" actions={again}>
        <Problems health={health} />
      </Card>
      {others.map(
        ([title, findings]) =>
          findings.length > 0 && (
            <Card key={title} title={title}>
              <FindingList groups={groupFindings(findings)} changed={reload} />
            </Card>
          ),
      )}
      {data && data.mutes.length > 0 && <Mutes mutes={data.mutes} changed={reload} />}
      <Card title="Examined nodes" flush>
        <Loaded query={facts}>
          {({ nodes }) => <Table label="Examined nodes" rows={nodes} rowKey={({ name }) => name} columns={FACTS} />}
        </Loaded>
      </Card>
    </div>
  );
}
