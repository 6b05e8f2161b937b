/** Queries a running guest for its interfaces. */
import { ContainerService } from "../../../gen/quorate/guest/v1/container_pb.js";
import { GuestService } from "../../../gen/quorate/guest/v1/guest_pb.js";
import type { GuestResource } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../../api/client.js";
import { canAny } from "../../state/permissions.js";
import { isContainer } from "../../state/resources.js";
import { type GuestInterface, parseInterfaces, reachable } from "./agent.js";

/** Whether the user may read what a VM's agent reports. */
export const mayQueryAgent = ({ vmid }: GuestResource) =>
  canAny(`/vms/${vmid}`, "VM.GuestAgent.Audit", "VM.GuestAgent.Unrestricted");

/** The interfaces of a container, or of a VM with an agent, that other hosts can reach. */
export async function readInterfaces(guest: GuestResource, signal: AbortSignal): Promise<GuestInterface[]> {
  const { vmid } = guest;
  if (isContainer(guest))
    return reachable((await client(ContainerService).listInterfaces({ vmid }, { signal })).interfaces);
  const { result } = await client(GuestService).callAgent(
    { vmid, command: "guest-network-get-interfaces" },
    { signal },
  );
  return reachable(parseInterfaces(result));
}
