// High availability of the cluster: the manager, the resources, the nodes' agents, groups and rules.
import { useState } from "preact/hooks";

import {
  type GetStatusResponse,
  type Group,
  HaService,
  type Node,
  type Resource,
  type Rule,
  type Service,
} from "../../gen/quorate/ha/v1/ha_pb.js";
import { client } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { open } from "../guests/actions/menu.js";
import { immobile } from "../guests/actions/rules.js";
import { can, canGuest } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { findGuest, onlineNodes } from "../state/resources.js";
import {
  Badge,
  Button,
  Card,
  type Column,
  Empty,
  ErrorState,
  Filter,
  FormDialog,
  GuestLink,
  Loaded,
  type MenuItem,
  NodeLink,
  Notice,
  SelectField,
  Stat,
  Status,
  Table,
  Time,
  duration,
  millis,
  openDialog,
  span,
  toast,
  useForm,
  useQuery,
} from "../ui/index.js";
import { Groups } from "./groups.js";
import "./ha.css";
import { ResourceDialog, ServiceState, removeResource } from "./resource.js";
import { describeState, setting, vmidOf } from "./settings.js";

/** Past this many resources, rows are one line high and only the visible ones are rendered. */
const WRAPPED_MAX = 200;

function RelocateDialog({ service: { sid, node }, close }: { service: Service; close: () => void }) {
  const targets = onlineNodes.value.filter((name) => name !== node);
  const form = useForm({
    initial: { node: targets[0] ?? "" },
    submit: async ({ node }) => {
      await client(HaService).command({ command: { case: "relocate", value: { sid, node } } });
      toast(`HA was asked to relocate VM ${vmidOf(sid)} to ${node}.`);
    },
  });
  return (
    <FormDialog title={`Relocate VM ${vmidOf(sid)}`} form={form} close={close} action="Relocate">
      <p>HA shuts the VM down on {node} and starts it on the target. Migrate it instead to keep it running.</p>
      <SelectField form={form} name="node" label="Target node" options={targets} required />
    </FormDialog>
  );
}

function Resources({
  services,
  resources,
  groups,
  reload,
}: {
  services: Service[];
  resources: Resource[];
  groups: Group[];
  reload: () => void;
}) {
  const [filter, setFilter] = useState("");
  const mayEdit = can("/", "Sys.Console");
  const bySid = new Map(resources.map((resource) => [resource.sid, resource]));
  const settingOf = ({ sid }: Service, key: string) => setting(bySid.get(sid)?.settings, key);
  const edit = (service?: Service) => {
    const resource = service && bySid.get(service.sid);
    if (resource || !service)
      openDialog((close) => <ResourceDialog resource={resource} service={service} groups={groups} close={close} />);
  };
  const menu = (service: Service): MenuItem[] => {
    const guest = findGuest(vmidOf(service.sid));
    return [
      { label: "Edit", icon: "edit", disabled: readOnly.value || !bySid.has(service.sid), run: () => edit(service) },
      guest &&
        canGuest(guest, "VM.Migrate") && {
          label: "Migrate",
          icon: "migrate",
          disabled: immobile(guest),
          run: () => open.migrate(guest),
        },
      guest && {
        label: "Relocate",
        icon: "restart",
        disabled: immobile(guest),
        run: () => openDialog((close) => <RelocateDialog service={service} close={close} />),
      },
      "-",
      {
        label: "Remove from HA",
        icon: "trash",
        danger: true,
        disabled: readOnly.value,
        run: () => removeResource(service.sid, reload),
      },
    ];
  };
  const columns: Column<Service>[] = [
    { title: "VM", cell: ({ sid }) => <GuestLink vmid={vmidOf(sid)} />, sort: ({ sid }) => vmidOf(sid) },
    { title: "State", cell: (service) => <ServiceState service={service} />, sort: ({ state }) => state },
    {
      title: "Requested",
      cell: ({ wanted }) => describeState(wanted)[1],
      sort: ({ wanted }) => wanted,
      width: 120,
      optional: true,
    },
    { title: "Node", cell: ({ node }) => node && <NodeLink name={node} />, sort: ({ node }) => node, width: 100 },
    {
      title: "Group",
      cell: (service) => settingOf(service, "group"),
      sort: (service) => settingOf(service, "group"),
      width: 120,
      optional: true,
    },
    { title: "Comment", cell: (service) => settingOf(service, "comment"), optional: true },
  ];
  const matches = (service: Service) =>
    [service.sid, findGuest(vmidOf(service.sid))?.name, service.node, service.state, settingOf(service, "group")]
      .join(" ")
      .toLowerCase()
      .includes(filter.toLowerCase());
  const actions = (
    <>
      {(filter || services.length > 10) && <Filter what="resources" value={filter} onInput={setFilter} />}
      {mayEdit && (
        <Button kind="primary" icon="plus" disabled={readOnly.value} onClick={() => edit()}>
          Add VM
        </Button>
      )}
    </>
  );
  const empty = filter ? (
    <Empty title="No resource matches" />
  ) : (
    <Empty title="HA manages no VM" icon="heart">
      HA restarts a VM on another node when its node fails. It needs the VM's disks on shared storage.
    </Empty>
  );
  return (
    <Card title="Resources" flush actions={actions}>
      <Table
        label="HA resources"
        rows={filter ? services.filter(matches) : services}
        rowKey={({ sid }) => sid}
        columns={columns}
        empty={empty}
        wrap={services.length <= WRAPPED_MAX}
        {...(mayEdit ? { menu, onOpen: edit } : {})}
      />
    </Card>
  );
}

function Agents({ status: { nodes, services, master } }: { status: GetStatusResponse }) {
  const columns: Column<Node>[] = [
    {
      title: "Node",
      cell: ({ name }) => (
        <>
          <NodeLink name={name} /> {name === master && <Badge>Manager</Badge>}
        </>
      ),
    },
    { title: "Agent", cell: ({ state }) => <Status tone={describeState(state)[0]}>{describeState(state)[1]}</Status> },
    {
      title: "Seen by the manager as",
      cell: ({ managerState }) => (managerState === "fence" ? "being fenced" : managerState),
      optional: true,
    },
    { title: "Last report", cell: ({ time }) => time && <Time ms={millis(time)} />, optional: true },
    {
      title: "VMs",
      cell: ({ name }) => services.filter(({ node }) => node === name).length,
      width: 70,
      align: "right",
    },
  ];
  return (
    <Card title="Nodes" flush>
      <Table label="HA agents" rows={nodes} rowKey={({ name }) => name} columns={columns} wrap />
    </Card>
  );
}

/** Rules exist only in clusters that were imported, so the card is left out without any. */
function Rules() {
  const { data, error, reload } = useQuery((signal) => client(HaService).listRules({}, { signal }), [], {
    watch: "ha/rules.cfg",
  });
  if (error)
    return (
      <Card title="Rules">
        <ErrorState error={error} retry={reload} />
      </Card>
    );
  if (!data?.rules.length) return null;
  const columns: Column<Rule>[] = [
    { title: "Name", cell: ({ name }) => name },
    { title: "Type", cell: ({ type }) => type },
    { title: "Settings", cell: ({ settings }) => settings.map(({ key, value }) => `${key}: ${value}`).join("; ") },
  ];
  return (
    <Card title="Affinity rules" flush actions={<Badge tone="warn">Not applied: use groups</Badge>}>
      <Table label="HA rules" rows={data.rules} rowKey={({ name }) => name} columns={columns} wrap />
    </Card>
  );
}

function Summary({ status: { master, masterActive, services, takeover } }: { status: GetStatusResponse }) {
  const troubled = services.filter(
    ({ state, reason }) => reason || ["warn", "bad"].includes(describeState(state)[0]),
  ).length;
  return (
    <div class="stats">
      <Stat
        label="Manager"
        value={master || "None"}
        hint={masterActive ? "Active" : services.length ? "Not active" : "Starts with the first resource"}
        tone={!masterActive && services.length ? "warn" : undefined}
      />
      <Stat
        label="Resources"
        value={String(services.length)}
        hint={`${services.filter(({ state }) => state === "started").length} started`}
      />
      <Stat
        label="Need attention"
        value={String(troubled)}
        tone={troubled ? "warn" : undefined}
        hint="Waiting, recovering or failed"
      />
      {takeover && (
        <Stat label="Failover" value={duration(span(takeover))} hint="From a node failure to the recovery" />
      )}
    </div>
  );
}

/** The HA page of the cluster. */
export function HaPage() {
  const ha = client(HaService);
  const mayAudit = can("/", "Sys.Audit");
  const status = useQuery((signal) => ha.getStatus({}, { signal }), [], { every: 2000, watch: "ha/manager_status" });
  const load = async (signal: AbortSignal) => {
    const [{ resources }, groups] = await Promise.all([
      ha.listResources({}, { signal }),
      mayAudit ? ha.listGroups({}, { signal }) : undefined,
    ]);
    return { resources, groups: groups?.groups ?? [] };
  };
  const config = useQuery(load, [mayAudit], { watch: ["ha/resources.cfg", "ha/groups.cfg"] });
  const reload = () => {
    status.reload();
    config.reload();
  };
  const content = (status: GetStatusResponse, resources: Resource[], groups: Group[]) => (
    <div class="stack">
      {!status.quorate && (
        <Notice tone="bad" title="No quorum">
          HA cannot act from {status.node}. The HA guests of a partition without quorum stop when their lease expires.
        </Notice>
      )}
      {status.mistakes.map((text) => (
        <Notice key={text} tone="warn">
          {sentence(text)}
        </Notice>
      ))}
      <Summary status={status} />
      <Resources services={status.services} resources={resources} groups={groups} reload={reload} />
      {status.nodes.length > 0 && <Agents status={status} />}
      {mayAudit && <Groups groups={groups} resources={resources} reload={reload} />}
      {mayAudit && <Rules />}
    </div>
  );
  return (
    <Loaded query={status}>
      {(status) => <Loaded query={config}>{({ resources, groups }) => content(status, resources, groups)}</Loaded>}
    </Loaded>
  );
}
