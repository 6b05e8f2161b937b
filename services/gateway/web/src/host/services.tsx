// The daemons of a node, and the host services that they rely on.
import { type HostService, SystemService } from "../../gen/quorate/system/v1/system_pb.js";
import { client } from "../api/client.js";
import { can } from "../state/permissions.js";
import { href } from "../state/router.js";
import { Card, type Column, Loaded, Status, Table, type Tone, useQuery } from "../ui/index.js";
import { whileOnline } from "./parts.js";

function toneOf({ name, state, activeState }: HostService): Tone {
  if (activeState === "failed" || state === "unresponsive") return "bad";
  if (activeState === "active") return "good";
  return activeState === "inactive" && !name.startsWith("quorate-") ? "off" : "warn";
}

function Services({ node }: { node: string }) {
  const query = useQuery((signal) => client(SystemService, node).listServices({}, { signal }), [], { every: 10_000 });
  const hasJournal = can(`/nodes/${node}`, "Sys.Syslog");
  const columns: Column<HostService>[] = [
    {
      title: "Service",
      cell: ({ name }) => (hasJournal ? <a href={href.node(node, "journal", name)}>{name}</a> : name),
    },
    { title: "State", cell: (service) => <Status tone={toneOf(service)}>{service.state}</Status> },
    { title: "At boot", optional: true, cell: ({ unitState }) => unitState },
    { title: "Description", optional: true, cell: ({ description }) => <span class="muted">{description}</span> },
  ];
  return (
    <Card title="Services" flush>
      <Loaded query={query}>
        {({ services }) =>
          !query.error && <Table label="Services" rows={services} rowKey={({ name }) => name} columns={columns} wrap />
        }
      </Loaded>
    </Card>
  );
}

/** The view. */
export const NodeServices = whileOnline(Services);
