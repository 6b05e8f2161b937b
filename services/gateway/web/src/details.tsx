// One machine in detail: its configuration as its node has it.
import { useEffect, useState } from "preact/hooks";

import type { GetConfigResponse } from "../gen/quorate/guest/v1/guest_pb.js";
import { READ, at, guests, said } from "./api.js";
import { machines } from "./live.js";
import { Empty, Panel } from "./parts.js";
import { route } from "./frame.js";
import { nameOf } from "./machines.js";

/** The machine that the address names; nothing if it names none. */
export function Details() {
  const vmid = Number(route.value[1]);
  const machine = machines.value.find((machine) => machine.vmid === vmid);
  const [found, setFound] = useState<GetConfigResponse | string | undefined>();
  const node = machine?.node;
  // What the node tells anew when the configuration changes.
  const version = machine?.status;
  useEffect(() => {
    if (!node) return;
    let current = true;
    const asked = guests.getConfig({ vmid }, { ...at(node), timeoutMs: READ });
    void asked.then(
      (answer) => current && setFound(answer),
      (error: unknown) => current && setFound(said(error)),
    );
    return () => void (current = false);
  }, [vmid, node, version]);
  if (!vmid) return null;
  if (!machine) return <Panel title={`Guest ${vmid}`}><Empty>Guest {vmid} does not exist.</Empty></Panel>;
  return (
    <Panel title={`${nameOf(machine)} (${vmid})`} aside={<a href="#/machines">Close</a>}>
      {typeof found === "string" && <Empty>{found}</Empty>}
      {typeof found === "object" && (
        <dl class="facts">
          {found.entries.map((entry) => (
            <div key={entry.key}>
              <dt>{entry.key}</dt>
              <dd>{entry.value}</dd>
            </div>
          ))}
        </dl>
      )}
      <p class="empty">
        <a href={`#/tree/nodes/${machine.node}/qemu-server/${vmid}.conf`}>Config file and history</a>
      </p>
    </Panel>
  );
}
