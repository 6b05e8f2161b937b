// All storages of the cluster, including those that no node has enabled.
import { useState } from "preact/hooks";

import type { StorageDefinition } from "../../gen/quorate/guest/v1/storage_pb.js";
import { type StorageResource, StorageResource_State as State } from "../../gen/quorate/usage/v1/usage_pb.js";
import { AddStorageButton } from "../shell/create.js";
import { storages } from "../state/resources.js";
import { Card, type Column, count, Empty, ErrorState, Filter, Table } from "../ui/index.js";
import { mayConfigure, settingsMenu, useStorageConfig } from "./settings.js";
import { distinctStorages } from "./space.js";
import { StorageTable } from "./table.js";

const UNUSED: Column<StorageDefinition>[] = [
  { title: "Storage", cell: ({ name }) => name },
  { title: "Type", cell: ({ type }) => type },
  { title: "Comment", optional: true, cell: ({ entries }) => entries.find(({ key }) => key === "comment")?.value },
];

/** The view. */
export function Storages() {
  const [filter, setFilter] = useState("");
  const config = useStorageConfig();
  const all = storages.value;
  const where = ({ name, node, shared }: StorageResource) => {
    if (!shared) return node;
    const instances = all.filter((other) => other.name === name);
    const available = instances.filter(({ state }) => state === State.AVAILABLE).length;
    return `${available < instances.length ? `${available} of ` : ""}${count(instances.length, "node")}`;
  };
  const rows = distinctStorages(
    all.filter(({ name, node, type }) => `${name} ${node} ${type}`.toLowerCase().includes(filter.trim().toLowerCase())),
  );
  const unused = config.data?.storages.filter(({ name }) => !all.some((storage) => storage.name === name)) ?? [];
  const menu = mayConfigure() ? ({ name }: { name: string }) => settingsMenu(name) : undefined;
  const actions = (
    <>
      <Filter what="storages" value={filter} onInput={setFilter} />
      <AddStorageButton kind="primary" />
    </>
  );
  return (
    <div class="stack">
      {config.error !== undefined && <ErrorState error={config.error} retry={config.reload} />}
      <Card title="Storages" flush actions={actions}>
        {all.length > 0 ? (
          <StorageTable rows={rows} where={where} menu={menu} />
        ) : (
          <Empty title="No storages" icon="storage">
            No storage that you may see is enabled on a node.
          </Empty>
        )}
      </Card>
      {unused.length > 0 && (
        <Card title="Disabled storages" flush>
          <Table label="Disabled storages" rows={unused} rowKey={({ name }) => name} columns={UNUSED} menu={menu} />
        </Card>
      )}
    </div>
  );
}
