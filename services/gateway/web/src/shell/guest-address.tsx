// The address in a row of the guest list.
import type { Addresses } from "../guests/summary/addresses.js";
import { sleep } from "../state/connection.js";
import { type GuestProps, guestFile, isRunning, onlineNodes } from "../state/resources.js";
import { useQuery } from "../ui/index.js";

/** A row that scrolls by within this time is not queried. */
const DELAY = 300;
/** Shown while a row that returns to the screen is queried again. */
const known = new Map<string, Addresses>();

/** A guest's first address, with all of them as its tooltip. */
export function GuestAddress({ guest }: GuestProps) {
  const key = `${guest.vmid} ${guest.name} ${guest.state}`;
  const load = async (signal: AbortSignal) => {
    await sleep(DELAY, signal);
    signal.throwIfAborted();
    const { readAddresses } = await import("../guests/summary/addresses.js");
    known.set(key, await readAddresses(guest, signal));
  };
  const isBooting = (guest.usage?.uptimeSeconds ?? 0n) < 120n;
  useQuery(load, [key, guest.node], {
    enabled: !guest.template && onlineNodes.value.includes(guest.node),
    every: isRunning(guest) ? (isBooting ? 10_000 : 60_000) : undefined,
    watch: guestFile(guest),
  });
  const { all = [], isReported } = known.get(key) ?? {};
  if (!all.length) return null;
  return (
    <span
      class={isReported ? undefined : "muted"}
      title={`${isReported ? "Reported" : "Configured"}: ${all.join(", ")}`}
    >
      {all[0]}
    </span>
  );
}
