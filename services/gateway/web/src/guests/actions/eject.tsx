// The offer to eject the local ISO images that keep guests from being migrated.
import { GuestService } from "../../../gen/quorate/guest/v1/guest_pb.js";
import type { GuestResource } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../../api/client.js";
import { Button, count, list, Notice, useQuery } from "../../ui/index.js";
import { fileOf, withoutDisc } from "../config/model.js";
import { CHANGE_ERRORS, loadConfig, mayChange, save } from "../config/store.js";
import { runBounded } from "./bounded.js";
import { idOf } from "./rules.js";

/** A guest that a preflight check has rejected. */
export interface Obstructed {
  guest: GuestResource;
  obstacles: string[];
}

/** The guests' CD drives whose image is named in an obstacle, with the configuration in which they were found. */
async function findDiscs(all: Obstructed[], signal: AbortSignal) {
  const read = async ({ guest, obstacles }: Obstructed) => {
    const state = await loadConfig(guest.vmid, signal);
    const { localVolumes } = await client(GuestService).getMobility(idOf(guest), { signal });
    return localVolumes
      .filter(({ cdrom, volumeId }) => cdrom && volumeId.includes(":iso/"))
      .filter(({ volumeId }) => obstacles.some((text) => text.includes(fileOf(volumeId))))
      .filter(({ key }) => mayChange(guest, key, state.next.get(key)))
      .map(({ key, volumeId }) => ({ guest, state, key, name: fileOf(volumeId) }));
  };
  const discs: Awaited<ReturnType<typeof read>> = [];
  // A guest that cannot be read gets no offer; its obstacles are shown anyway.
  const work = (one: Obstructed) => read(one).then((found) => void discs.push(...found), noop);
  await runBounded(all, { total: 4, perKey: 2, key: ({ guest }) => guest.node }, work, signal);
  return discs;
}

const noop = () => {};

/** Shows nothing unless an ISO image is among the obstacles. `ejected` repeats the checks. */
export function EjectOffer({ obstructed, ejected }: { obstructed: Obstructed[]; ejected: () => void }) {
  const key = JSON.stringify(obstructed.map(({ guest, obstacles }) => [guest.vmid, obstacles]));
  const { data: discs } = useQuery((signal) => findDiscs(obstructed, signal), [key]);
  if (!discs?.length) return null;
  const eject = async () => {
    try {
      for (const { guest, state, key } of discs)
        await save({ guest, state, reload: noop }, [key], ({ next }) => ({ [key]: withoutDisc(key, next.get(key)) }));
    } finally {
      ejected();
    }
  };
  const button = (
    <Button small icon="disc" errors={CHANGE_ERRORS} onClick={eject}>
      Eject
    </Button>
  );
  return (
    <Notice tone="warn" actions={button}>
      {count(discs.length, "CD drive holds", "CD drives hold")} an image that the target does not have:{" "}
      {list([...new Set(discs.map(({ name }) => name))].sort())}.
    </Notice>
  );
}
