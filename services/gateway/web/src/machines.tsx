// The machines of all nodes: what they do, starting and ending them, and sending them elsewhere.
import { useSignal } from "@preact/signals";
import { useState } from "preact/hooks";

import { GuestState, type GuestStatus } from "../gen/quorate/guest/v1/guest_pb.js";
import { at, guests } from "./api.js";
import { Details } from "./details.js";
import { bytes, lasting, millis } from "./format.js";
import { type Machine, hosts, machines, moves, now, online, progress, readOnly } from "./live.js";
import { Move } from "./move.js";
import { Bar } from "./moves.js";
import { Act, Confirm, Empty, Filter, Panel, State, type Tone, tell } from "./parts.js";

/** Time for a machine to switch itself off, in milliseconds; the call gets a little more. */
const SHUTDOWN = 180_000;

/** A machine's state in a word. */
export function stateOf({ status, node }: Machine): [Tone, string] {
  if (!status) return online.value.includes(node) ? ["busy", "Loading"] : ["off", "Unknown (node offline)"];
  switch (status.state) {
    case GuestState.RUNNING:
      return ["good", "Running"];
    case GuestState.PAUSED:
      return ["warn", status.qmpStatus ? `Paused (${status.qmpStatus})` : "Paused"];
    case GuestState.INCOMING:
      return ["busy", "Incoming migration"];
    case GuestState.POSTMIGRATE:
      return ["busy", "Migrated"];
    default:
      return status.failure ? ["bad", "Failed"] : ["off", "Stopped"];
  }
}

function isAlive(status: GuestStatus | undefined): boolean {
  return Boolean(status && status.state !== GuestState.STOPPED && status.state !== GuestState.UNSPECIFIED);
}

/** A machine's name, or its number while the name is not known. */
export function nameOf(machine: Machine): string {
  return machine.status?.name || `VM ${machine.vmid}`;
}

type Column = "vmid" | "name" | "node" | "state" | "memory" | "up";

const KEYS: Record<Column, (machine: Machine) => string | number> = {
  vmid: (machine) => machine.vmid,
  name: (machine) => nameOf(machine),
  node: (machine) => machine.node,
  state: (machine) => stateOf(machine)[1],
  memory: (machine) => -Number(machine.status?.memoryMib ?? 0n),
  up: (machine) => millis(machine.status?.started) || Infinity,
};

function Row({ machine, choose }: { machine: Machine; choose: (what: Chosen) => void }) {
  const { vmid, node, status } = machine;
  const [tone, word] = stateOf(machine);
  const alive = isAlive(status);
  const move = moves.value.find((move) => move.vmid === vmid);
  const why = readOnly.value || (status?.lock ? `Locked: ${status.lock}` : !status && "The guest's node is not responding.");
  const options = { ...at(node), timeoutMs: 60_000 };
  const start = () => guests.start({ vmid }, options).then(() => tell(`${nameOf(machine)} was started on ${node}.`));
  const shutdown = async () => {
    tell(`Shutting down ${nameOf(machine)} …`, "busy");
    await guests.shutdown({ vmid, timeoutMs: BigInt(SHUTDOWN) }, { ...options, timeoutMs: SHUTDOWN + 10_000 });
    tell(`${nameOf(machine)} was shut down.`);
  };
  return (
    <tr>
      <td class="number" data-of="ID">{vmid}</td>
      <th scope="row">
        <a href={`#/machines/${vmid}`}>{nameOf(machine)}</a>
      </th>
      <td data-of="Node">{node}</td>
      <td>
        <State tone={tone}>{word}</State>
        {status?.lock && <span class="tag">{status.lock}</span>}
        {status?.failure && <div class="detail">{status.failure}</div>}
        {move && <Bar told={progress.value[move.migrationId]} target={move.target} />}
      </td>
      <td class="number" data-of="Memory">{status ? bytes(Number(status.memoryMib) * 1024 ** 2) : "–"}</td>
      <td class="number" data-of="Disk">{status?.bootDiskBytes ? bytes(status.bootDiskBytes) : "–"}</td>
      <td class="number" data-of="Uptime">{alive && status?.started ? lasting(now.value - millis(status.started)) : "–"}</td>
      <td class="actions">
        {!alive && <Act run={start} off={why}>Start</Act>}
        {alive && <Act run={shutdown} off={why}>Shut down</Act>}
        {alive && <Act run={async () => choose({ machine, what: "stop" })} off={why}>Stop</Act>}
        <Act run={async () => choose({ machine, what: "move" })} off={why || (online.value.length < 2 && "No other node is online.")}>
          Migrate
        </Act>
      </td>
    </tr>
  );
}

interface Chosen {
  machine: Machine;
  what: "stop" | "move";
}

function Stop({ machine, close }: { machine: Machine; close: () => void }) {
  const stop = () =>
    guests.stop({ vmid: machine.vmid }, { ...at(machine.node), timeoutMs: 60_000 }).then(() => tell(`${nameOf(machine)} was stopped.`));
  return (
    <Confirm title={`Stop ${nameOf(machine)} (${machine.vmid})?`} action="Stop now" run={stop} close={close}>
      <p>The guest is powered off immediately, and data not yet written to disk is lost. Use "Shut down" for a clean shutdown.</p>
    </Confirm>
  );
}

function Heading(props: { column: Column; sort: Column; set: (column: Column) => void; children: string; number?: boolean }) {
  const current = props.sort === props.column;
  return (
    <th class={props.number ? "number" : ""} aria-sort={current ? "ascending" : "none"}>
      <button type="button" class="sort" onClick={() => props.set(props.column)}>
        {props.children}
      </button>
    </th>
  );
}

/** The view: a list, and one machine in detail if the address names it. */
export function Machines() {
  const [filter, setFilter] = useState("");
  const [sort, setSort] = useState<Column>("vmid");
  const chosen = useSignal<Chosen | undefined>(undefined);
  const close = () => (chosen.value = undefined);
  const words = filter.toLowerCase().split(/\s+/);
  const text = (machine: Machine) => `${machine.vmid} ${nameOf(machine)} ${machine.node} ${stateOf(machine)[1]}`.toLowerCase();
  const shown = machines.value.filter((machine) => words.every((word) => text(machine).includes(word)));
  const key = KEYS[sort];
  shown.sort((a, b) => (key(a) < key(b) ? -1 : key(a) > key(b) ? 1 : a.vmid - b.vmid));
  const heading = { sort, set: setSort };
  return (
    <div class="split">
      <Panel title="Guests" aside={<Filter value={filter} set={setFilter} what="guests" />}>
        {machines.value.length === 0 && (
          <Empty>
            {Object.keys(hosts.value).length ? "No guests." : "Loading …"} Create a VM with <code>qm create</code>.
          </Empty>
        )}
        {machines.value.length > 0 && (
          <div class="scroll">
            <table>
              <thead>
                <tr>
                  <Heading column="vmid" number {...heading}>ID</Heading>
                  <Heading column="name" {...heading}>Name</Heading>
                  <Heading column="node" {...heading}>Node</Heading>
                  <Heading column="state" {...heading}>State</Heading>
                  <Heading column="memory" number {...heading}>Memory</Heading>
                  <th class="number">Disk</th>
                  <Heading column="up" number {...heading}>Uptime</Heading>
                  <th>
                    <span class="hidden">Actions</span>
                  </th>
                </tr>
              </thead>
              <tbody>
                {shown.map((machine) => (
                  <Row key={machine.vmid} machine={machine} choose={(what) => (chosen.value = what)} />
                ))}
              </tbody>
            </table>
          </div>
        )}
        {machines.value.length > 0 && shown.length === 0 && <Empty>No guests match "{filter}".</Empty>}
      </Panel>
      <Details />
      {chosen.value?.what === "stop" && <Stop machine={chosen.value.machine} close={close} />}
      {chosen.value?.what === "move" && <Move machine={chosen.value.machine} close={close} />}
    </div>
  );
}
