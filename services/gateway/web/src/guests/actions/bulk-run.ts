// Runs a bulk action. It outlives its dialog, but not the page.
import { type Signal, signal } from "@preact/signals";

import { BackupService } from "../../../gen/quorate/guest/v1/backup_pb.js";
import { GuestService } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { MigrationService } from "../../../gen/quorate/migration/v1/migration_pb.js";
import type { GuestResource } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { client, guestClient } from "../../api/client.js";
import { errorText } from "../../api/errors.js";
import { sleep } from "../../state/connection.js";
import { canGuest } from "../../state/permissions.js";
import { findGuest } from "../../state/resources.js";
import { runTask } from "../../tasks/start.js";
import type { Tone } from "../../ui/index.js";
import { type BackupValues, backupRequest } from "../backups/options.js";
import { runBounded } from "./bounded.js";
import { BULK, type BulkKind } from "./bulk.js";
import { writableStorages } from "./choices.js";
import { POWER } from "./power.js";
import { migration } from "./preflight.js";
import { GUEST_ERRORS, idOf, titleOf, unchangeable } from "./rules.js";
import { type Stage, stagesOf } from "./startup.js";

/** The options of all bulk actions. */
export type BulkOptions = BackupValues & { target: string; add: string; remove: string };

/** The state of the action for one guest. */
export interface Outcome {
  tone: Tone;
  text: string;
}

/** A bulk action in progress. */
export interface BulkRun {
  outcomes: Map<number, Outcome>;
  /** Changes with every outcome. */
  revision: Signal<number>;
  /** Skips the guests that have not begun. */
  stop: AbortController;
  done: Promise<void>;
}

/** Guests at a time, in all and on one node. Copying disks is limited most. */
const LIMITS: Record<BulkKind, [number, number]> = {
  start: [8, 2],
  shutdown: [16, 8],
  stop: [16, 8],
  migrate: [2, 2],
  backup: [4, 1],
  tag: [4, 4],
};

/** The tags in a text. */
export const splitTags = (text: string) => text.split(/[\s,;]+/).filter(Boolean);

/** Why a guest is skipped; "" if it is not. */
export function skipReason(kind: BulkKind, guest: GuestResource, { target, storage }: BulkOptions): string {
  if (!canGuest(guest, BULK[kind].privilege)) return `You lack the privilege ${BULK[kind].privilege}.`;
  if (kind === "start" || kind === "shutdown" || kind === "stop") return POWER[kind].obstacle(guest);
  if (kind === "migrate" && guest.node === target) return "The guest is already on this node.";
  const lacksStorage =
    kind === "backup" && !writableStorages(guest.node, "backup").some(({ name }) => name === storage);
  return unchangeable(guest) || (lacksStorage ? `The storage is not available on node ${guest.node}.` : "");
}

async function retag(guest: GuestResource, { add, remove }: BulkOptions): Promise<void> {
  const { entries, digest } = await client(GuestService).getConfig(idOf(guest));
  const old = splitTags(entries.find(({ key }) => key === "tags")?.value ?? "");
  const value = [...new Set([...old, ...splitTags(add)])].filter((tag) => !splitTags(remove).includes(tag)).join(";");
  if (value !== old.join(";"))
    await guestClient(GuestService, guest).setConfig({
      ...idOf(guest),
      digest,
      ...(value ? { entries: [{ key: "tags", value }] } : { delete: ["tags"] }),
    });
}

function apply(kind: BulkKind, guest: GuestResource, values: BulkOptions): Promise<unknown> {
  const title = `${BULK[kind].label} ${titleOf(guest)}`;
  if (kind === "tag") return retag(guest, values);
  if (kind === "migrate")
    return runTask(title, (options) =>
      guestClient(MigrationService, guest).migrate(migration(guest, values.target), options),
    );
  if (kind === "backup")
    return runTask(title, (options) =>
      guestClient(BackupService, guest).backup(backupRequest(guest.vmid, values), options),
    );
  return runTask(title, (options) => POWER[kind].call(guest, options));
}

/** The stages of an action: guests start in their `startup` order, and shut down in the reverse one. */
async function plan(kind: BulkKind, guests: GuestResource[], signal: AbortSignal): Promise<Stage<GuestResource>[]> {
  if (kind !== "start" && kind !== "shutdown") return [{ guests, up: 0 }];
  const startups = new Map<number, string>();
  // A guest whose configuration the user cannot read has no order.
  const read = (guest: GuestResource) =>
    client(GuestService)
      .getConfig(idOf(guest), { signal, timeoutMs: 30_000 })
      .then(
        ({ entries }) => void startups.set(guest.vmid, entries.find(({ key }) => key === "startup")?.value ?? ""),
        () => {},
      );
  const affected = guests.filter((guest) => !POWER[kind].obstacle(guest));
  await runBounded(affected, { total: 16, perKey: 8, key: (guest) => guest.node }, read, signal);
  const stages = stagesOf(guests, ({ vmid }) => startups.get(vmid) ?? "");
  return kind === "start" ? stages : stages.reverse().map((stage) => ({ ...stage, up: 0 }));
}

/** Applies an action to the guests. Each is examined again when its turn comes. */
export function startBulk(kind: BulkKind, guests: GuestResource[], values: BulkOptions): BulkRun {
  const outcomes = new Map<number, Outcome>();
  const revision = signal(0);
  const stop = new AbortController();
  const report = (vmid: number, tone: Tone, text: string) => {
    outcomes.set(vmid, { tone, text });
    revision.value++;
  };
  const work = async ({ vmid, incarnation }: GuestResource) => {
    const current = findGuest(vmid);
    const guest = current?.incarnation === incarnation ? current : undefined;
    const skipped = guest ? skipReason(kind, guest, values) : "The guest no longer exists.";
    if (!guest || skipped) return report(vmid, "off", `Skipped. ${skipped}`);
    report(vmid, "busy", "In progress");
    await apply(kind, guest, values).then(
      () => report(vmid, "good", "Done"),
      (error: unknown) => report(vmid, "bad", errorText(error, GUEST_ERRORS)),
    );
  };
  const warn = (event: Event) => event.preventDefault();
  addEventListener("beforeunload", warn);
  const [total, perKey] = LIMITS[kind];
  const runStages = async () => {
    let delay = 0;
    for (const stage of await plan(kind, guests, stop.signal)) {
      await sleep(delay, stop.signal);
      await runBounded(stage.guests, { total, perKey, key: (guest) => guest.node }, work, stop.signal);
      delay = stage.up * 1000;
    }
  };
  const done = runStages().then(() => {
    removeEventListener("beforeunload", warn);
    for (const { vmid } of guests) if (!outcomes.has(vmid)) report(vmid, "off", "Skipped at your request.");
  });
  return { outcomes, revision, stop, done };
}
