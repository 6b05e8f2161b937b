// The cluster as it is at this moment: streams where there are any, questions now and then where there are none.
import { batch, computed, effect, signal } from "@preact/signals";

import type { GuestStatus } from "../gen/quorate/guest/v1/guest_pb.js";
import { GuestState } from "../gen/quorate/guest/v1/guest_pb.js";
import type { GetClusterResponse, GetNodeResponse } from "../gen/quorate/gateway/v1/gateway_pb.js";
import type { Finding } from "../gen/quorate/gateway/v1/diagnostics_pb.js";
import type { Link, Member } from "../gen/quorate/membership/v1/membership_pb.js";
import type { Migration, MigrateResponse } from "../gen/quorate/migration/v1/migration_pb.js";
import { QuorumNode_State as State, type QuorumStatus } from "../gen/quorate/quorum/v1/quorum_pb.js";
import type { Guest, LogEntry } from "../gen/quorate/config/v1/status_pb.js";
import * as api from "./api.js";
import { READ, at } from "./api.js";
import { ended, isAdministrator, session } from "./session.js";

/** The votes as this node counts them. */
export const votes = signal<QuorumStatus | undefined>(undefined);
/** Since when the node does not answer, in milliseconds since 1970; 0 while it does. */
export const silentSince = signal(0);
/** Why the votes are not known, while the node itself answers. */
export const trouble = signal("");
/** The configured nodes, with the addresses of their gateways. */
export const configured = signal<GetClusterResponse | undefined>(undefined);
/** The ring's view of its members. */
export const members = signal<Member[]>([]);
/** This node's links to the others. */
export const links = signal<Link[]>([]);
/** What each node says of itself; an error if it says nothing. */
export const hosts = signal<Record<string, GetNodeResponse | Error>>({});
/** Machines by node, from nodes that answer. */
export const running = signal<Record<string, Record<number, GuestStatus>>>({});
/** Who owns which machine, as the tree says it. */
export const owners = signal<Guest[]>([]);
/** Moves of machines that are under way. */
export const moves = signal<Migration[]>([]);
/** How far each is, by migration id. */
export const progress = signal<Record<string, MigrateResponse>>({});
/** The cluster log, newest first. */
export const log = signal<LogEntry[]>([]);
/** Grows with every change of the tree. */
export const treeVersion = signal(0n);
/** What is wrong, as `pvecm doctor` finds it; `undefined` until it was looked for. */
export const findings = signal<Finding[] | undefined>(undefined);
/** The clock, for what is told as "since ...". */
export const now = signal(Date.now());

/** Names of the nodes in the ring. */
export const online = computed(() =>
  (votes.value?.nodes ?? []).filter((node) => node.state === State.MEMBER && node.name).map((node) => node.name),
);
/** Why nothing can be changed at present; empty if it can. */
export const readOnly = computed(() => {
  if (silentSince.value) return "The node is not responding.";
  if (votes.value && !votes.value.quorate && votes.value.ringPresent) return "No quorum: the cluster is read-only.";
  return isAdministrator() ? "" : "Your role is read-only.";
});

/** A machine, wherever it is. */
export interface Machine {
  vmid: number;
  node: string;
  /** What its node says; `undefined` if it says nothing. */
  status: GuestStatus | undefined;
}

/** All machines of the cluster, by number. */
export const machines = computed<Machine[]>(() => {
  const all = new Map<number, Machine>();
  for (const { vmid, node, type } of owners.value) {
    if (type === "qemu") all.set(vmid, { vmid, node, status: running.value[node]?.[vmid] });
  }
  for (const [node, own] of Object.entries(running.value)) {
    for (const status of Object.values(own)) {
      // While a machine moves two nodes have a process; its owner's word counts.
      if (!all.has(status.vmid)) all.set(status.vmid, { vmid: status.vmid, node, status });
    }
  }
  return [...all.values()].sort((a, b) => a.vmid - b.vmid);
});

const sleep = (ms: number, stop: AbortSignal) =>
  new Promise<void>((done) => {
    const timer = setTimeout(done, ms);
    stop.addEventListener("abort", () => (clearTimeout(timer), done()), { once: true });
  });

/** Follows a stream for good: after a loss again, each time a little later. */
async function follow<T>(
  stop: AbortSignal,
  open: (signal: AbortSignal) => AsyncIterable<T>,
  take: (message: T) => void,
  failed: (error: unknown) => void = () => {},
): Promise<void> {
  let pause = 500;
  while (!stop.aborted) {
    try {
      for await (const message of open(stop)) {
        pause = 500;
        take(message);
      }
    } catch (error) {
      if (stop.aborted) return;
      if (api.isLoggedOut(error)) return ended();
      failed(error);
    }
    await sleep(pause, stop);
    pause = Math.min(pause * 2, 5000);
  }
}

/** Asks again and again while somebody looks. */
async function poll(stop: AbortSignal, every: number, ask: () => Promise<void>): Promise<void> {
  while (!stop.aborted) {
    if (!document.hidden && !silentSince.value) {
      await ask().catch((error: unknown) => api.isLoggedOut(error) && ended());
    }
    await sleep(every, stop);
  }
}

/** Asks for members, links and addresses. */
async function askRing(): Promise<void> {
  const options = { timeoutMs: READ };
  const [ring, paths, nodes] = await Promise.all([
    api.membership.listMembers({}, options),
    api.membership.listLinks({}, options).catch(() => ({ links: [] })),
    api.cluster.getCluster({}, options),
  ]);
  batch(() => {
    members.value = ring.members;
    links.value = paths.links;
    configured.value = nodes;
  });
}

async function askHosts(): Promise<void> {
  const names = online.value.length ? online.value : session.value ? [session.value.node] : [];
  const answers = await Promise.all(
    names.map(async (name) => {
      const answer = api.cluster.getNode({}, { ...at(name), timeoutMs: READ });
      return [name, await answer.catch((error: unknown) => new Error(api.said(error)))] as const;
    }),
  );
  hosts.value = Object.fromEntries(answers);
}

/** Asks who owns which machine. */
export async function askOwners(): Promise<void> {
  owners.value = (await api.status.listGuests({}, { timeoutMs: READ })).guests;
}

/** Reads the cluster log. */
export async function askLog(): Promise<void> {
  log.value = (await api.status.readLog({ max: 500 }, { timeoutMs: READ })).entries;
}

/** When the nodes were examined last, in milliseconds since 1970. */
let examined = 0;
/** How long nothing is expected to go wrong, in milliseconds; what is wrong may be mended at any time. */
const CALM = 300_000;

/** Has every node look for what is wrong. */
export async function examine(): Promise<void> {
  examined = Date.now();
  findings.value = (await api.diagnostics.examineCluster({}, { timeoutMs: 30_000 })).findings;
}

const followed = new Set<string>();

/** Asks which machines move, and follows each move. */
export async function askMoves(stop: AbortSignal): Promise<void> {
  moves.value = (await api.migrations.list({}, { timeoutMs: READ })).migrations;
  for (const { migrationId, vmid, source } of moves.value.filter((move) => !followed.has(move.migrationId))) {
    followed.add(migrationId);
    void (async () => {
      try {
        for await (const { told } of api.migrations.watch({ vmid, migrationId, source }, { signal: stop })) {
          if (!told || told.event.case === "message") continue;
          progress.value = { ...progress.value, [migrationId]: told };
        }
      } catch {
        followed.delete(migrationId);
      }
    })();
  }
}

/** Follows the machines of one node until it leaves the ring. */
function watchMachines(node: string, stop: AbortSignal): void {
  const set = (own: Record<number, GuestStatus>) => (running.value = { ...running.value, [node]: own });
  let fresh: Record<number, GuestStatus> | undefined = {};
  const open = (signal: AbortSignal) => {
    fresh = {};
    return api.guests.watch({}, { ...at(node), signal });
  };
  void follow(stop, open, ({ status, initialDone }) => {
    if (initialDone && fresh) {
      set(fresh);
      fresh = undefined;
    }
    if (!status) return;
    const own = fresh ?? { ...running.value[node] };
    if (status.state === GuestState.UNSPECIFIED) delete own[status.vmid];
    else own[status.vmid] = status;
    if (!fresh) set(own);
    if (status.migrationId) void askMoves(stop).catch(() => {});
  });
  stop.addEventListener("abort", () => {
    const { [node]: _, ...others } = running.value;
    running.value = others;
  });
}

/** Keeps one watch of machines for each node in the ring. */
function watchAllMachines(stop: AbortSignal): () => void {
  const watched = new Map<string, AbortController>();
  const end = effect(() => {
    const present = new Set(online.value);
    for (const [node, controller] of watched) {
      if (present.has(node)) continue;
      controller.abort();
      watched.delete(node);
    }
    for (const node of present) {
      if (watched.has(node)) continue;
      const controller = new AbortController();
      watched.set(node, controller);
      // Not within the effect: what it sets would call it again.
      queueMicrotask(() => watchMachines(node, controller.signal));
    }
  });
  stop.addEventListener("abort", () => watched.forEach((controller) => controller.abort()));
  return end;
}

/** Begins to follow the cluster; gives what ends it. */
export function start(): () => void {
  const controller = new AbortController();
  const stop = controller.signal;
  // A machine without power closes no connection: the stream is given up when a question has no answer.
  let attempt = new AbortController();
  const failed = (error: unknown) => {
    if (attempt.signal.aborted || api.isSilent(error)) silentSince.value ||= Date.now();
    else batch(() => ((silentSince.value = 0), (trouble.value = api.said(error)), (votes.value = undefined)));
  };
  const ring = () =>
    askRing().catch((error: unknown) => {
      if (!api.isSilent(error)) throw error;
      attempt.abort();
    });
  const counted = (status: QuorumStatus | undefined) => {
    batch(() => {
      silentSince.value = 0;
      trouble.value = "";
      votes.value = status;
    });
    void ring().catch(() => {});
  };
  const open = (signal: AbortSignal) => {
    attempt = new AbortController();
    return api.quorum.watch({}, { signal: AbortSignal.any([signal, attempt.signal]) });
  };
  void follow(stop, open, (message) => counted(message.status), failed);
  const tree = (signal: AbortSignal) => api.config.watch({}, { signal });
  void follow(stop, tree, ({ changes, version }) => {
    treeVersion.value = version;
    if (changes.some(({ entry }) => entry?.path.startsWith("nodes/"))) void askOwners().catch(() => {});
  });
  void poll(stop, 5_000, ring);
  void poll(stop, 10_000, askHosts);
  void poll(stop, 30_000, askOwners);
  void poll(stop, 5_000, askLog);
  void poll(stop, 4_000, () => askMoves(stop));
  void poll(stop, 10_000, async () => {
    if (findings.value?.length !== 0 || Date.now() - examined > CALM) await examine();
  });
  const names = computed(() => online.value.join());
  const endHosts = effect(() => {
    if (!names.value) return;
    queueMicrotask(() => void Promise.allSettled([askHosts(), examine()]));
  });
  const clock = setInterval(() => (now.value = Date.now()), 1000);
  const end = watchAllMachines(stop);
  return () => {
    controller.abort();
    clearInterval(clock);
    end();
    endHosts();
    followed.clear();
    batch(() => {
      votes.value = findings.value = configured.value = undefined;
      silentSince.value = 0;
      running.value = hosts.value = progress.value = {};
      members.value = links.value = owners.value = moves.value = log.value = [];
    });
  };
}
