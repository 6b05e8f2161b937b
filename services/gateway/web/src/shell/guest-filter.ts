// The text filter of guest lists and of the search.
import type { GuestResource } from "../../gen/quorate/usage/v1/usage_pb.js";
import { guestKind, guestStatus } from "../state/resources.js";

/** The store replaces a guest that changes, so its text never becomes stale. */
const texts = new WeakMap<GuestResource, string>();

function textOf(guest: GuestResource): string {
  let text = texts.get(guest);
  if (text === undefined) {
    const { vmid, name, node, pool, tags } = guest;
    text = [vmid, name, node, pool, ...tags, guestStatus(guest).text, guestKind(guest)].join(" ").toLowerCase();
    texts.set(guest, text);
  }
  return text;
}

const FIELDS = new Map<string, (guest: GuestResource) => string[]>([
  ["tag", (guest) => guest.tags],
  ["node", (guest) => [guest.node]],
  ["pool", (guest) => [guest.pool]],
]);

/** A guest must match every word. `tag:`, `node:` and `pool:` compare that field; other words match part of any. */
export function guestFilter(query: string): (guest: GuestResource) => boolean {
  const words = query.toLowerCase().split(/\s+/).filter(Boolean);
  const tests = words.map((word) => {
    const [, key = "", value] = word.match(/^(\w+):(.*)$/) ?? [];
    const field = FIELDS.get(key);
    if (!field) return (guest: GuestResource) => textOf(guest).includes(word);
    return (guest: GuestResource) => field(guest).some((own) => (value ? own.toLowerCase() === value : own));
  });
  return (guest) => tests.every((test) => test(guest));
}
