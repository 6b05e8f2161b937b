/** The setup of a new guest. */
import { HaService } from "../../../gen/quorate/ha/v1/ha_pb.js";
import { client } from "../../api/client.js";

/** The fields of `GuestSetup`. */
export interface Setup {
  entries: { key: string; value: string }[];
  minDiskMib: Record<string, bigint>;
  ha: boolean;
  start: boolean;
}

/** Puts a guest under HA, which starts it if `start` is set. HA creates no replica of its own. */
export async function addToHa(type: "vm" | "ct", vmid: number, start: boolean): Promise<void> {
  const settings = [{ key: "state", value: start ? "started" : "stopped" }];
  await client(HaService).setResource({ sid: `${type}:${vmid}`, add: true, settings, replica: "none" });
}
