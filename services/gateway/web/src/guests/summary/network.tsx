/** The addresses of a guest. */
import { GuestResource_State } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { errorText } from "../../api/errors.js";
import { isOn } from "../../api/properties.js";
import { isContainer } from "../../state/resources.js";
import { href } from "../../state/router.js";
import { Card, KeyValues, useQuery } from "../../ui/index.js";
import { keysOf, propertiesOf } from "../config/model.js";
import { isNic, showAddresses, showNic } from "../config/nics.js";
import { joined } from "../config/settings.js";
import type { Subject } from "../config/store.js";
import { mayQueryAgent, readInterfaces } from "./interfaces.js";

const NO_AGENT = "The guest agent does not respond. The VM reports its addresses once qemu-guest-agent runs in it.";

function Reported({ guest }: Subject) {
  const { data, error } = useQuery((signal) => readInterfaces(guest, signal), [guest.vmid, guest.node], {
    every: 15_000,
  });
  if (error !== undefined) return <p class="muted">{errorText(error, { AGENT_FAILED: NO_AGENT })}</p>;
  if (!data) return <p class="muted">Reading the addresses…</p>;
  if (data.length === 0) return <p class="muted">The guest has no address yet.</p>;
  const lines = (addresses: string[]) =>
    addresses.map((address) => (
      <div key={address} class="mono">
        {address}
      </div>
    ));
  return <KeyValues items={data.map(({ name, addresses }) => [name, lines(addresses)] as const)} />;
}

function Addresses(subject: Subject) {
  const { guest, state } = subject;
  if (guest.state !== GuestResource_State.RUNNING) return null;
  if (isContainer(guest)) return <Reported {...subject} />;
  if (!isOn(propertiesOf("agent", state.current.get("agent")).get("enabled"))) {
    return (
      <p class="muted">
        To see the VM's addresses, enable the guest agent in its <a href={href.guest(guest.vmid, "options")}>options</a>
        .
      </p>
    );
  }
  return mayQueryAgent(guest) ? <Reported {...subject} /> : null;
}

/** The addresses that a running guest reports, and its configured NICs. */
export function NetworkCard({ subject }: { subject: Subject }) {
  const { current } = subject.state;
  const nics = keysOf(subject.state, (key) => isNic(key) && current.has(key)).map((key) => {
    const addresses = propertiesOf("ipconfig", current.get(key.replace("net", "ipconfig")));
    return [key, joined(showNic(key, current.get(key)), ...showAddresses(addresses))] as const;
  });
  return (
    <Card title="Network">
      <div class="summary-parts">
        <Addresses {...subject} />
        {nics.length > 0 ? <KeyValues items={nics} /> : <p class="muted">This guest has no NIC.</p>}
      </div>
    </Card>
  );
}
