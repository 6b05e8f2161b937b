// Pools, and their guests and storages.
import { useState } from "preact/hooks";

import type { Pool } from "../../gen/quorate/access/v1/permission_pb.js";
import { changedFields } from "../api/edits.js";
import { can, canSomewhere } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { findGuest, guestKind, guestLabel, guests, type PoolProps, storages } from "../state/resources.js";
import { href } from "../state/router.js";
import {
  Card,
  type Column,
  count,
  Empty,
  Filter,
  FormDialog,
  Loaded,
  type MenuItem,
  Notice,
  Table,
  TextField,
  useForm,
} from "../ui/index.js";
import { change, permissionApi, useAccess } from "./data.js";
import { AddButton, deleteItem, editItem } from "./parts.js";
import { mayGrant } from "./permissions.js";

/** A guest or a storage, by its ACL path. */
interface Member {
  path: string;
  name: string;
  kind: string;
  node: string;
  /** The pool that a guest is in. */
  pool: string;
  href: string | undefined;
}

function guestMember(vmid: number): Member {
  const guest = findGuest(vmid);
  const path = `/vms/${vmid}`;
  if (!guest) return { path, name: String(vmid), kind: "Guest", node: "", pool: "", href: undefined };
  return {
    path,
    name: guestLabel(guest),
    kind: guestKind(guest),
    node: guest.node,
    pool: guest.pool,
    href: href.guest(vmid),
  };
}

function storageMember(name: string): Member {
  const storage = storages.value.find((one) => one.name === name);
  return {
    path: `/storage/${name}`,
    name,
    kind: "Storage",
    node: "",
    pool: "",
    href: storage && href.storage(storage.node, name),
  };
}

/** The fields of `UpdatePool` for these ACL paths. */
function named(paths: string[]) {
  const below = (prefix: string) =>
    paths.filter((path) => path.startsWith(prefix)).map((path) => path.slice(prefix.length));
  return { guests: below("/vms/").map(Number), storages: below("/storage/") };
}

const KIND: Column<Member> = { title: "Type", width: 110, sort: ({ kind }) => kind, cell: ({ kind }) => kind };
const NODE: Column<Member> = { title: "Node", optional: true, sort: ({ node }) => node, cell: ({ node }) => node };

function AddMembers({ pool, close }: { pool: Pool; close: () => void }) {
  const [filter, setFilter] = useState("");
  const [selection, select] = useState(new Set<string>());
  const candidates = [
    ...[...new Set(storages.value.map(({ name }) => name))]
      .filter((name) => !pool.storages.includes(name))
      .map(storageMember),
    ...guests.value.filter((guest) => guest.pool !== pool.id).map(({ vmid }) => guestMember(vmid)),
  ].filter(({ path }) => mayGrant(path));
  const moved = candidates.filter((member) => member.pool && selection.has(member.path)).length;
  const form = useForm({
    initial: {},
    submit: () => change(permissionApi.updatePool({ id: pool.id, ...named([...selection]), allowMove: moved > 0 })),
  });
  const columns: Column<Member>[] = [
    { title: "Name", cell: ({ name }) => name },
    KIND,
    NODE,
    { title: "Current pool", optional: true, cell: (member) => member.pool },
  ];
  const rows = candidates.filter(({ name, kind, node }) =>
    `${name} ${kind} ${node}`.toLowerCase().includes(filter.trim().toLowerCase()),
  );
  return (
    <FormDialog
      title={`Add members to ${pool.id}`}
      form={form}
      close={close}
      action="Add"
      wide
      disabled={selection.size === 0 && "Select guests or storages."}
    >
      <div class="toolbar">
        <Filter what="guests and storages" value={filter} onInput={setFilter} />
      </div>
      <Table
        label="Guests and storages"
        rows={rows}
        rowKey={({ path }) => path}
        columns={columns}
        selection={selection}
        onSelect={select}
        empty="Nothing to add"
      />
      {moved > 0 && <Notice tone="warn">{count(moved, "guest leaves its", "guests leave their")} current pool.</Notice>}
    </FormDialog>
  );
}

/** The members of one pool. */
export function PoolMembers({ pool: { name: id } }: PoolProps) {
  const query = useAccess((options) => permissionApi.listPools({ id }, options), [id]);
  const pool = query.data?.pools[0];
  const mayEdit = can(`/pool/${id}`, "Pool.Allocate");
  const columns: Column<Member>[] = [
    {
      title: "Name",
      sort: ({ name }) => name,
      cell: (member) => (member.href ? <a href={member.href}>{member.name}</a> : member.name),
    },
    KIND,
    NODE,
  ];
  const menu = ({ path }: Member): MenuItem[] => [
    mayGrant(path) && {
      label: "Remove from pool",
      icon: "minus",
      disabled: readOnly.value,
      run: () => change(permissionApi.updatePool({ id, ...named([path]), delete: true })),
    },
  ];
  const rows = pool ? [...pool.guests.map(guestMember), ...pool.storages.map(storageMember)] : [];
  const empty = (
    <Empty title="No members" icon="pool">
      A permission on this pool applies to the guests and storages in it.
    </Empty>
  );
  return (
    <Card
      title="Members"
      flush
      actions={
        mayEdit &&
        pool && <AddButton dialog={(close) => <AddMembers pool={pool} close={close} />}>Add members</AddButton>
      }
    >
      <Loaded query={query}>
        {() => (
          <Table
            label="Members"
            rows={rows}
            rowKey={({ path }) => path}
            columns={columns}
            menu={mayEdit ? menu : undefined}
            empty={empty}
          />
        )}
      </Loaded>
    </Card>
  );
}

function PoolDialog({ pool, close }: { pool?: Pool; close: () => void }) {
  const form = useForm({
    initial: { id: pool?.id ?? "", comment: pool?.comment ?? "" },
    fields: { ACCESS_ENTRY_EXISTS: "id", POOL_UNKNOWN: "id" },
    submit: ({ id, comment }) =>
      change<unknown>(
        pool
          ? permissionApi.updatePool({ id, ...changedFields(pool, { comment }) })
          : permissionApi.createPool({ id: id.trim(), comment }),
      ),
  });
  return (
    <FormDialog
      title={pool ? `Edit pool ${pool.id}` : "Add pool"}
      form={form}
      close={close}
      action={pool ? "Save" : "Add"}
    >
      {!pool && (
        <TextField form={form} name="id" label="Name" hint="Such as dev, or dev/web inside the pool dev." required />
      )}
      <TextField form={form} name="comment" label="Comment" />
    </FormDialog>
  );
}

const POOL_COLUMNS: Column<Pool>[] = [
  { title: "Pool", sort: ({ id }) => id, cell: ({ id }) => <a href={href.pool(id, "members")}>{id}</a> },
  { title: "Guests", sort: (pool) => pool.guests.length, cell: (pool) => pool.guests.length },
  { title: "Storages", optional: true, cell: (pool) => pool.storages.join(", ") },
  { title: "Comment", optional: true, cell: ({ comment }) => <span class="muted">{comment}</span> },
];

function poolMenu(pool: Pool): MenuItem[] {
  if (!can(`/pool/${pool.id}`, "Pool.Allocate")) return [];
  return [
    editItem((close) => <PoolDialog pool={pool} close={close} />),
    deleteItem(`pool ${pool.id}`, "Only an empty pool can be deleted. The permissions on it are deleted too.", () =>
      permissionApi.deletePool({ id: pool.id }),
    ),
  ];
}

/** All pools. */
export function Pools() {
  const query = useAccess((options) => permissionApi.listPools({}, options));
  const empty = (
    <Empty title="No pools" icon="pool">
      A pool groups guests and storages, so that one permission covers them all.
    </Empty>
  );
  return (
    <Card
      title="Pools"
      flush
      actions={
        canSomewhere("/pool", "Pool.Allocate") && (
          <AddButton dialog={(close) => <PoolDialog close={close} />}>Add pool</AddButton>
        )
      }
    >
      <Loaded query={query}>
        {({ pools }) => (
          <Table
            label="Pools"
            rows={pools}
            rowKey={({ id }) => id}
            columns={POOL_COLUMNS}
            sort="Pool"
            menu={poolMenu}
            empty={empty}
          />
        )}
      </Loaded>
    </Card>
  );
}
