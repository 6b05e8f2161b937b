// The cluster at a glance: may it act, who is there, and what happened last.
import { useState } from "preact/hooks";

import { QuorumDevice_Vote as DeviceVote, QuorumNode_State as State, type QuorumNode, type QuorumStatus } from "../gen/quorate/quorum/v1/quorum_pb.js";
import { GuestState } from "../gen/quorate/guest/v1/guest_pb.js";
import { bytes, count, lasting, latency, millis, span, when } from "./format.js";
import { configured, findings, hosts, links, log, machines, members, votes } from "./live.js";
import { Empty, Panel, Since, State as Sign, type Tone } from "./parts.js";
import { arithmetic, outlook } from "./quorum.js";
import { Remove } from "./remove.js";
import { isAdministrator, session } from "./session.js";

/** One box for each vote, and a line where there are enough. */
function Ballot({ status }: { status: QuorumStatus }) {
  const nodes = status.nodes.filter((node) => node.votes > 0).sort((a, b) => Number(b.state === State.MEMBER) - Number(a.state === State.MEMBER) || a.nodeId - b.nodeId);
  const boxes = nodes.flatMap((node) =>
    Array.from({ length: node.votes }, (_, index) => ({ name: index ? "" : node.name || `node ${node.nodeId}`, present: node.state === State.MEMBER })),
  );
  const device = status.device;
  if (device) {
    const granted = device.vote === DeviceVote.GRANTED;
    const place = granted ? boxes.filter((box) => box.present).length : boxes.length;
    boxes.splice(place, 0, ...Array.from({ length: device.votes }, (_, index) => ({ name: index ? "" : "QDevice", present: granted })));
  }
  return (
    <div class="ballot" role="img" aria-label={arithmetic(status)}>
      {boxes.map((box, index) => (
        <span key={index} class={`vote ${box.present ? "present" : "missing"} ${index + 1 === status.quorum ? "enough" : ""}`}>
          {box.name}
        </span>
      ))}
    </div>
  );
}

function Quorum({ status }: { status: QuorumStatus }) {
  const override = status.expectedOverride;
  return (
    <Panel title="Quorum" aside={<span class="faint">since {when(millis(status.since))}</span>}>
      <div class="quorum">
        <p class="verdict">
          <Sign tone={status.quorate ? "good" : "bad"}>{status.quorate ? "Quorate" : "No quorum"}</Sign>
        </p>
        <Ballot status={status} />
        <p>{arithmetic(status)}</p>
        <p class="faint">{outlook(status)}</p>
        {override && (
          <p>
            <Sign tone="warn">
              Expected votes are overridden to {override.expectedVotes}
              {override.expires ? ` until ${when(millis(override.expires))}` : " until the next restart"}.
            </Sign>
          </p>
        )}
      </div>
    </Panel>
  );
}

const STATES: Partial<Record<State, [Tone, string]>> = {
  [State.MEMBER]: ["good", "Online"],
  [State.DEAD]: ["bad", "Lost"],
  [State.LEAVING]: ["off", "Left"],
  [State.UNSEEN]: ["off", "Not seen"],
};

/** The links from here to a node: one that is down is told first. */
function Links({ node }: { node: QuorumNode }) {
  const own = links.value.filter((link) => link.nodeId === node.nodeId);
  if (node.name === session.value?.node) return <span class="faint">this node</span>;
  if (!own.length || node.state !== State.MEMBER) return <span class="faint">–</span>;
  return (
    <span class="links">
      {own.map((link) => (
        <span key={link.link} title={`link ${link.link}: ${link.localAddress} to ${link.remoteAddress}, MTU ${link.mtu || "?"} bytes`}>
          {link.connected ? (
            <Sign tone="good">{link.latency ? latency(span(link.latency)) : "up"}</Sign>
          ) : (
            <Sign tone="bad">link {link.link} down</Sign>
          )}
        </span>
      ))}
    </span>
  );
}

function NodeRow({ node, remove }: { node: QuorumNode; remove: (name: string) => void }) {
  const [tone, word] = STATES[node.state] ?? ["off", "Unknown"];
  const host = hosts.value[node.name];
  const said = host instanceof Error || !host ? undefined : host;
  const load = said?.host;
  const used = load ? Number(load.memoryBytes - load.memoryAvailableBytes) / Number(load.memoryBytes || 1n) : 0;
  const idle = said?.daemons.filter((daemon) => !daemon.serving) ?? [];
  const own = machines.value.filter((machine) => machine.node === node.name);
  const runs = own.filter((machine) => machine.status?.state === GuestState.RUNNING).length;
  const present = node.state === State.MEMBER;
  const member = members.value.find((member) => member.nodeId === node.nodeId);
  return (
    <tr class={present ? "" : "gone"}>
      <th scope="row">
        {node.name || `node ${node.nodeId}`}
        <span class="faint"> {node.nodeId}</span>
      </th>
      <td>
        <Sign tone={present && idle.length ? "warn" : tone}>{word}</Sign>
        {!present && (
          <div class="detail">
            {node.since && <Since ms={millis(node.since)} />}{" "}
            {isAdministrator() && (
              <button type="button" class="link" onClick={() => remove(node.name)}>
                Remove …
              </button>
            )}
          </div>
        )}
        {/* Without quorum some serve nobody: that is said above. */}
        {present && votes.value?.quorate && idle.map((daemon) => <div key={daemon.name} class="detail">{`${daemon.name}: ${daemon.reason}`}</div>)}
        {present && host instanceof Error && <div class="detail">{host.message}</div>}
      </td>
      <td class="number" data-of="Votes">{node.votes}</td>
      <td data-of="Link">
        <Links node={node} />
      </td>
      <td class="number" data-of="Load">{load ? `${load.load.toFixed(2)} / ${load.processors}` : "–"}</td>
      <td class="number" data-of="Memory">
        {load ? (
          <span title={`${bytes(load.memoryAvailableBytes)} of ${bytes(load.memoryBytes)} available`}>
            <meter min={0} max={1} high={0.9} value={used} aria-label="Memory in use" /> {Math.round(used * 100)} %
          </span>
        ) : (
          "–"
        )}
      </td>
      <td class="number" data-of="Guests">{own.length ? `${present ? runs : "?"} / ${own.length}` : "–"}</td>
      <td class="number" data-of="Uptime">{load ? lasting(Number(load.uptimeSeconds) * 1000) : "–"}</td>
      <td data-of="Version">{said?.version ?? (present && member?.featureLevel === 0 ? "corosync" : "–")}</td>
      <td class="faint" data-of="Address">{node.address}</td>
    </tr>
  );
}

function Nodes({ status }: { status: QuorumStatus }) {
  const nodes = status.nodes.filter((node) => node.name);
  const version = configured.value?.configVersion;
  const [removed, setRemoved] = useState("");
  return (
    <Panel title="Nodes" aside={version ? <span class="faint">corosync.conf version {String(version)}</span> : undefined}>
      <div class="scroll">
        <table>
          <thead>
            <tr>
              <th>Node</th>
              <th>State</th>
              <th class="number">Votes</th>
              <th title="Round-trip time from the node that serves this page">Links</th>
              <th class="number" title="1-minute load average / CPUs">Load</th>
              <th class="number">Memory</th>
              <th class="number" title="Running / total">Guests</th>
              <th class="number">Uptime</th>
              <th>Version</th>
              <th>Address</th>
            </tr>
          </thead>
          <tbody>
            {nodes.map((node) => (
              <NodeRow key={node.nodeId} node={node} remove={setRemoved} />
            ))}
          </tbody>
        </table>
      </div>
      {removed && <Remove node={removed} close={() => setRemoved("")} />}
    </Panel>
  );
}

function Recent() {
  const entries = log.value.slice(0, 8);
  return (
    <Panel title="Recent log entries" aside={<a href="#/log">All</a>}>
      {entries.length === 0 && <Empty>The cluster log is empty.</Empty>}
      <ul class="recent entries">
        {entries.map((entry, index) => (
          <li key={index}>
            <time>{when(millis(entry.time))}</time>
            <span class="faint">{entry.node}</span>
            <span>{entry.message}</span>
          </li>
        ))}
      </ul>
    </Panel>
  );
}

function Wrong() {
  const found = findings.value;
  return (
    <Panel title="Health" aside={<a href="#/health">Details</a>}>
      {!found && <Empty>Checking …</Empty>}
      {found?.length === 0 && (
        <p class="empty">
          <Sign tone="good">No problems found.</Sign>
        </p>
      )}
      <ul class="recent">
        {found?.slice(0, 5).map((finding) => (
          <li key={finding.id + finding.node}>
            <Sign tone="warn">
              {finding.node && `${finding.node}: `}
              {finding.reason}
            </Sign>
          </li>
        ))}
      </ul>
      {found && found.length > 5 && <p class="empty">and {count(found.length - 5, "more", "more")}</p>}
    </Panel>
  );
}

/** The view. */
export function Overview() {
  const status = votes.value;
  if (!status) return <Empty>Loading …</Empty>;
  if (!status.ringPresent && status.nodes.length === 0) {
    return (
      <Panel title="No cluster">
        <p class="empty">
          {session.value?.node} is not in a cluster. Create one with <code>pvecm create NAME</code>, or join one with <code>pvecm add</code>.
        </p>
      </Panel>
    );
  }
  return (
    <div class="overview">
      <Quorum status={status} />
      <Nodes status={status} />
      <Recent />
      <Wrong />
    </div>
  );
}
