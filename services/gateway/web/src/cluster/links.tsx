// The link matrix: what every node reports about its links to every other.
import "./cluster.css";

import { useState } from "preact/hooks";

import type { ClusterNode } from "../../gen/quorate/gateway/v1/gateway_pb.js";
import { type Link, MembershipService } from "../../gen/quorate/membership/v1/membership_pb.js";
import { client } from "../api/client.js";
import { LinkActions } from "../network/link-actions.js";
import { MigrationNetwork } from "../network/migration.js";
import { ProcedureNotice, useProcedure } from "../network/procedure.js";
import { can } from "../state/permissions.js";
import { configured, missing, votes } from "../state/quorum.js";
import { session } from "../state/session.js";
import {
  bytes,
  Card,
  type Column,
  count,
  Empty,
  Loaded,
  Loading,
  latency,
  Segmented,
  Status,
  span,
  Table,
  useQuery,
} from "../ui/index.js";

/** The round-trip time from which the diagnostics report a link, in milliseconds. */
const SLOW = 2;
/** Above this many nodes, cells have a symbol in place of their text. */
const ROOMY_MAX = 8;
const SYMBOLS = { good: "●", warn: "▲", bad: "✕", off: "–" };

/** The links of each node that responded, by its name. */
type Reports = Map<string, Link[]>;

function describe(link: Link | undefined): { tone: keyof typeof SYMBOLS; text: string } {
  if (!link) return { tone: "off", text: "No data" };
  if (!link.connected) return { tone: "bad", text: "Down" };
  return {
    tone: span(link.latency) >= SLOW ? "warn" : "good",
    text: link.latency ? latency(span(link.latency)) : "Up",
  };
}

async function load(names: string[], signal: AbortSignal): Promise<Reports> {
  const ask = async (name: string) =>
    [name, (await client(MembershipService, name).listLinks({}, { signal, timeoutMs: 4000 })).links] as const;
  const results = await Promise.allSettled(names.map(ask));
  const reports = new Map(results.flatMap((result) => (result.status === "fulfilled" ? [result.value] : [])));
  if (reports.size === 0 && results[0]?.status === "rejected") throw results[0].reason;
  return reports;
}

function Matrix(props: {
  nodes: ClusterNode[];
  reports: Reports;
  number: number;
  selected: string;
  select: (name: string) => void;
}) {
  const { nodes, reports, number } = props;
  const isDense = nodes.length > ROOMY_MAX;
  return (
    <div class="cluster-matrix-scroll">
      <table class={`cluster-matrix ${isDense ? "dense" : ""}`}>
        <caption class="sr-only">Link {number}, from the node of each row to the node of each column</caption>
        <thead>
          <tr>
            <th scope="col" class="muted">
              From / to
            </th>
            {nodes.map(({ name }) => (
              <th key={name} scope="col">
                <span>{name}</span>
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {nodes.map((from) => {
            const links = new Map(
              reports.get(from.name)?.flatMap((link) => (link.link === number ? [[link.nodeId, link]] : [])),
            );
            return (
              <tr key={from.name}>
                <th scope="row">
                  <button
                    type="button"
                    aria-pressed={from.name === props.selected}
                    onClick={() => props.select(from.name)}
                  >
                    {from.name}
                  </button>
                </th>
                {nodes.map((to) => {
                  if (to === from) return <td key={to.name} />;
                  const { tone, text } = describe(links.get(to.nodeId));
                  return (
                    <td key={to.name} data-tone={tone} title={`${from.name} to ${to.name}: ${text}`}>
                      <i aria-hidden="true">{SYMBOLS[tone]}</i> <span class={isDense ? "sr-only" : ""}>{text}</span>
                    </td>
                  );
                })}
              </tr>
            );
          })}
        </tbody>
      </table>
    </div>
  );
}

function Details({ nodes, name, links }: { nodes: ClusterNode[]; name: string; links: Link[] | undefined }) {
  const peers = new Map(nodes.flatMap((node) => (node.name === name ? [] : [[node.nodeId, node.name]])));
  const columns: Column<Link>[] = [
    { title: "Peer", sort: ({ nodeId }) => peers.get(nodeId) ?? "", cell: ({ nodeId }) => peers.get(nodeId) },
    { title: "Link", width: 60, cell: ({ link }) => link },
    {
      title: "Round trip",
      sort: (link) => (link.connected ? span(link.latency) : Infinity),
      cell: (link) => <Status tone={describe(link).tone}>{describe(link).text}</Status>,
    },
    {
      title: "Worst",
      optional: true,
      align: "right",
      cell: ({ latencyMax }) => (latencyMax ? latency(span(latencyMax)) : "–"),
    },
    { title: "MTU", optional: true, align: "right", cell: ({ mtu }) => mtu || "–" },
    {
      title: "Outages",
      optional: true,
      align: "right",
      sort: ({ downs }) => downs,
      cell: ({ downs }) => String(downs),
    },
    { title: "Sent", optional: true, align: "right", cell: ({ txBytes }) => bytes(txBytes) },
    { title: "Received", optional: true, align: "right", cell: ({ rxBytes }) => bytes(rxBytes) },
    { title: "Address", optional: true, width: 200, cell: ({ remoteAddress }) => remoteAddress },
  ];
  const rows = links?.filter(({ nodeId }) => peers.has(nodeId)) ?? [];
  return (
    <Card title={`Links of ${name}`} flush>
      <Table
        label={`Links of ${name}`}
        rows={rows}
        rowKey={({ nodeId, link }) => `${nodeId} ${link}`}
        columns={columns}
        empty={<Empty title={`${name} does not respond`} icon="network" />}
      />
    </Card>
  );
}

/** The view. */
export function Links() {
  const cluster = configured.value;
  const nodes = cluster?.nodes ?? [];
  const offline = votes.value ? missing(votes.value).map(({ name }) => name) : [];
  const online = nodes.map(({ name }) => name).filter((name) => !offline.includes(name));
  const query = useQuery((signal) => load(online, signal), [online.join()], { every: 5000 });
  const [chosen, choose] = useState("");
  const [selected, select] = useState(session.value?.node ?? "");
  const change = useProcedure("", "link-change");
  if (!cluster) return <Loading />;
  if (nodes.length < 2) {
    return (
      <Empty title="No links yet" icon="network">
        Links carry the cluster's traffic between nodes. They appear when a second node joins.
      </Empty>
    );
  }
  return (
    <Loaded query={query}>
      {(reports) => {
        const all = [...reports.values()].flat();
        const numbers = [...new Set(all.map(({ link }) => link))].sort();
        const number = numbers.find((one) => String(one) === chosen) ?? numbers[0] ?? 0;
        const options = numbers.map((one) => {
          const down = all.filter(({ link, connected }) => link === one && !connected).length;
          return { value: String(one), label: `Link ${one}${down ? ` (${down} down)` : ""}` };
        });
        const about = `${cluster.transport}, ${cluster.secure ? "encrypted" : "not encrypted"}, ${count(numbers.length, "link")}`;
        const actions = (
          <div class="row">
            <span class="muted">{about}</span>
            {numbers.length > 1 && (
              <Segmented label="Link" value={String(number)} options={options} onChange={choose} />
            )}
            {can("/", "Sys.Modify") && !change.running && (
              <LinkActions removable={numbers.indexOf(number) > 0 ? number : undefined} started={change.reload} />
            )}
          </div>
        );
        return (
          <div class="stack">
            <ProcedureNotice {...change} />
            <Card title="Link matrix" actions={actions}>
              <Matrix nodes={nodes} reports={reports} number={number} selected={selected} select={select} />
              <p class="cluster-legend muted">
                {Object.entries({
                  good: "Up",
                  warn: `Round trip of ${SLOW} ms or more`,
                  bad: "Down",
                  off: "No data",
                }).map(([tone, text]) => (
                  <span key={tone} data-tone={tone}>
                    <i aria-hidden="true">{SYMBOLS[tone as keyof typeof SYMBOLS]}</i> {text}
                  </span>
                ))}
                <span>Select a node for its details.</span>
              </p>
            </Card>
            <Details nodes={nodes} name={selected} links={reports.get(selected)} />
            <MigrationNetwork />
          </div>
        );
      }}
    </Loaded>
  );
}
