/** The setup of a new guest, and its separate calls for a node of release 0.2.0 or older. */
import { Code } from "@connectrpc/connect";

import { GuestService } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { HaService } from "../../../gen/quorate/ha/v1/ha_pb.js";
import { client } from "../../api/client.js";
import { failure } from "../../api/errors.js";
import { startTask } from "../../tasks/start.js";
import { propertiesOf, sizeBytes } from "../config/model.js";
import { loadConfig } from "../config/store.js";

/** The fields of `GuestSetup`. */
export interface Setup {
  entries: { key: string; value: string }[];
  minDiskMib: Record<string, bigint>;
  ha: boolean;
  start: boolean;
}

/** Whether a node runs the setup in a request. An older one would ignore it. */
export async function runsSetup(node: string): Promise<boolean> {
  try {
    return (await client(GuestService, node).getFeatures({})).setup;
  } catch (error) {
    if (failure(error).code === Code.Unimplemented) return false;
    throw error;
  }
}

/** Runs the steps from this tab. */
export async function setUpFromHere(type: "vm" | "ct", vmid: number, { entries, minDiskMib, ha, start }: Setup) {
  if (entries.length > 0) await client(GuestService).setConfig({ vmid, entries });
  for (const [disk, mib] of Object.entries(minDiskMib)) {
    const { current, digest } = await loadConfig(vmid);
    if (Number(mib) * 2 ** 20 <= sizeBytes(propertiesOf(disk, current.get(disk)).get("size"))) continue;
    await client(GuestService).resizeDisk({ vmid, disk, digest, size: `${mib}M` });
  }
  if (ha) {
    const settings = [{ key: "state", value: start ? "started" : "stopped" }];
    await client(HaService).setResource({ sid: `${type}:${vmid}`, add: true, settings });
  } else if (start) {
    const title = `Start ${type === "vm" ? "VM" : "container"} ${vmid}`;
    await startTask(title, (options) => client(GuestService).start({ vmid }, options), { quiet: true });
  }
}
