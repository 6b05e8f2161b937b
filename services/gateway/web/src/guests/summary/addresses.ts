/** The addresses in the guest list. Only rows on the screen are queried, so the cost does not depend on the number of guests. */
import { GuestService } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { type GuestResource, GuestResource_State } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../../api/client.js";
import { isOn, parseProperties } from "../../api/properties.js";
import { isContainer } from "../../state/resources.js";
import { mayQueryAgent, readInterfaces } from "./interfaces.js";

/** Addresses without prefix lengths, IPv4 first. */
export interface Addresses {
  all: string[];
  /** Whether the guest has reported them; otherwise they are from its configuration. */
  isReported: boolean;
}

const QUERIES_MAX = 4;
const ADDRESSES_MAX = 16;
const TIMEOUT = 5000;

let running = 0;
const waiting: (() => void)[] = [];

function tidy(values: (string | undefined)[]): string[] {
  const addresses = values.flatMap((value) => value?.match(/^[\da-f.:]{3,45}(?=\/|$)/i) ?? []);
  return [...new Set(addresses)]
    .sort((a, b) => Number(a.includes(":")) - Number(b.includes(":")))
    .slice(0, ADDRESSES_MAX);
}

async function query(guest: GuestResource, signal: AbortSignal): Promise<Addresses> {
  const { entries } = await client(GuestService).getConfig({ vmid: guest.vmid, current: true }, { signal });
  const hasAgent = entries.some(
    ({ key, value }) => key === "agent" && isOn(parseProperties(value, "enabled").get("enabled")),
  );
  if (guest.state === GuestResource_State.RUNNING && (isContainer(guest) || (hasAgent && mayQueryAgent(guest)))) {
    // The guest's summary explains a failure.
    const interfaces = await readInterfaces(guest, signal).catch(() => []);
    const all = tidy(interfaces.flatMap(({ addresses }) => addresses));
    if (all.length) return { all, isReported: true };
  }
  const nics = entries.filter(({ key }) => /^(net|ipconfig)\d+$/.test(key)).map(({ value }) => parseProperties(value));
  return { all: tidy(nics.flatMap((nic) => [nic.get("ip"), nic.get("ip6")])), isReported: false };
}

/** Reads a guest's addresses when it is its turn, unless `signal` has aborted by then. */
export async function readAddresses(guest: GuestResource, signal: AbortSignal): Promise<Addresses> {
  if (running < QUERIES_MAX) running++;
  else await new Promise<void>((resolve) => waiting.push(resolve));
  try {
    signal.throwIfAborted();
    return await query(guest, AbortSignal.timeout(TIMEOUT));
  } finally {
    const next = waiting.shift();
    if (next) next();
    else running--;
  }
}
