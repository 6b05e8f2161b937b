// Why HA does not run a guest, on the guest's own page.
import { HaService } from "../../gen/quorate/ha/v1/ha_pb.js";
import { client } from "../api/client.js";
import type { GuestProps } from "../state/resources.js";
import { Notice, useQuery } from "../ui/index.js";
import { ServiceState } from "./resource.js";
import { vmidOf } from "./settings.js";

/** The manager's state of the guest, with its cause and remedy. */
export function HaTrouble({ guest: { vmid, haState } }: GuestProps) {
  const { data } = useQuery((signal) => client(HaService).getStatus({}, { signal }), [haState], { every: 5000 });
  const service = data?.services.find(({ sid }) => vmidOf(sid) === vmid);
  if (!service) return null;
  return (
    <Notice tone={service.state === "error" ? "bad" : "warn"} title="High availability:">
      <ServiceState service={service} />
    </Notice>
  );
}
