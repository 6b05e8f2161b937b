// A guest's HA state in the head of its page.
import { useState } from "preact/hooks";

import { ConfigService } from "../../gen/quorate/config/v1/config_pb.js";
import { client } from "../api/client.js";
import { isMissing } from "../api/errors.js";
import { can } from "../state/permissions.js";
import type { GuestProps } from "../state/resources.js";
import { Badge, useQuery } from "../ui/index.js";
import { describeState, sidOf } from "./settings.js";

/** How the lease in a node's status file lists a resource. HA recovers only a guarded one. */
async function coverage(path: string, sid: string, signal: AbortSignal): Promise<string> {
  try {
    const { content } = await client(ConfigService).get({ path }, { signal });
    const status: Record<string, unknown> = JSON.parse(new TextDecoder().decode(content));
    // The file lists a container by its bare VMID.
    const lists = (list: unknown) => Array.isArray(list) && list.includes(sid.replace("ct:", ""));
    return ["guarded", "exempt"].find((key) => lists(status[key])) ?? "none";
  } catch (error) {
    if (isMissing(error)) return "none";
    throw error;
  }
}

function Started({ guest }: GuestProps) {
  const path = `nodes/${guest.node}/lrm_status`;
  const sid = sidOf(guest);
  // Every renewal rewrites the file, so it is watched only until it lists the guest, and polled afterwards.
  const [isProtected, setProtected] = useState(false);
  const { data, error } = useQuery(
    async (signal) => {
      const found = await coverage(path, sid, signal);
      setProtected(found === "guarded");
      return found;
    },
    [path, sid],
    isProtected ? { every: 5000 } : { watch: path },
  );
  if (data === "exempt") return <Badge tone="warn">HA: started, no failover</Badge>;
  if (data === "none") return <Badge tone="warn">HA: not protected yet</Badge>;
  return <Badge tone="busy">{data || error !== undefined ? "HA: started" : "HA"}</Badge>;
}

/** The badge. A user who may not read the node's lease sees only the manager's state. */
export function HaBadge({ guest }: GuestProps) {
  const { haState, node } = guest;
  if (haState === "started" && can(`/nodes/${node}`, "Sys.Audit")) return <Started guest={guest} />;
  return <Badge tone={haState === "error" ? "bad" : "busy"}>HA: {describeState(haState)[1].toLowerCase()}</Badge>;
}
