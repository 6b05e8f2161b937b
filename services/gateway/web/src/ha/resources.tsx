// The table of HA resources.
import { useState } from "preact/hooks";

import { type Group, HaService, type Resource, type Service } from "../../gen/quorate/ha/v1/ha_pb.js";
import { guestClient } from "../api/client.js";
import { open, recoverItem } from "../guests/actions/menu.js";
import { immobile, titleOf } from "../guests/actions/rules.js";
import { can, canGuest } from "../state/permissions.js";
import { AddStorageButton, hasSharedDisks } from "../shell/create.js";
import { readOnly } from "../state/quorum.js";
import { findGuest, onlineNodes } from "../state/resources.js";
import { useSeenGuest } from "../state/seen-guest.js";
import {
  Button,
  Card,
  type Column,
  Empty,
  Filter,
  FormDialog,
  GuestLink,
  type MenuItem,
  NodeLink,
  SelectField,
  Table,
  openDialog,
  toast,
  useForm,
} from "../ui/index.js";
import { ResourceDialog, ServiceState, removeResource } from "./resource.js";
import { describeState, setting, vmidOf } from "./settings.js";
import { ProtectionState } from "./trouble.js";

/** Past this many resources, rows are one line high and only the visible ones are rendered. */
const WRAPPED_MAX = 200;

function RelocateDialog({ service: { sid, node }, close }: { service: Service; close: () => void }) {
  const targets = onlineNodes.value.filter((name) => name !== node);
  const guest = useSeenGuest(vmidOf(sid));
  const title = guest ? titleOf(guest) : sid;
  const form = useForm({
    initial: { node: targets[0] ?? "" },
    submit: async ({ node }) => {
      await guestClient(HaService, guest).command({ command: { case: "relocate", value: { sid, node } } });
      toast(`HA was asked to relocate ${title} to ${node}.`);
    },
  });
  return (
    <FormDialog title={`Relocate ${title}`} form={form} close={close} action="Relocate">
      <p>HA shuts the guest down on {node} and starts it on the target. To keep a VM running, migrate it instead.</p>
      <SelectField form={form} name="node" label="Target node" options={targets} required />
    </FormDialog>
  );
}

/** Lists and edits the resources. */
export function Resources({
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
      guest && recoverItem(guest),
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
    { title: "Guest", cell: ({ sid }) => <GuestLink vmid={vmidOf(sid)} />, sort: ({ sid }) => vmidOf(sid) },
    { title: "State", cell: (service) => <ServiceState service={service} />, sort: ({ state }) => state },
    {
      title: "Protection",
      cell: ({ protection }) => <ProtectionState protection={protection} />,
      sort: ({ protection }) => protection?.state ?? 0,
    },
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
          Add guest
        </Button>
      )}
    </>
  );
  const empty = filter ? (
    <Empty title="No resource matches" />
  ) : (
    <Empty title="HA manages no guest" icon="heart" action={!hasSharedDisks() && <AddStorageButton />}>
      HA restarts a VM or container on another node when its node fails. It needs the guest's disks on shared storage,
      or a replica of them.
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
