// A table of storages with their state and space.
import type { StorageResource } from "../../gen/quorate/usage/v1/usage_pb.js";
import { storageStatus } from "../state/resources.js";
import { href } from "../state/router.js";
import { bytes, type Column, type MenuItem, Meter, Status, Table } from "../ui/index.js";
import { contentText, usedShare } from "./space.js";

interface Props {
  rows: StorageResource[];
  /** Adds a column with this text about the nodes that have a storage. */
  where?: (storage: StorageResource) => string;
  menu?: (storage: StorageResource) => MenuItem[];
}

/** The table. */
export function StorageTable({ rows, where, menu }: Props) {
  const columns: (Column<StorageResource> | undefined)[] = [
    {
      title: "Storage",
      sort: ({ name }) => name,
      cell: ({ node, name }) => <a href={href.storage(node, name)}>{name}</a>,
    },
    where && { title: "Node", sort: where, cell: where },
    {
      title: "State",
      sort: ({ state }) => state,
      cell: (storage) => <Status tone={storageStatus(storage).tone}>{storageStatus(storage).text}</Status>,
    },
    {
      title: "Type",
      width: 110,
      optional: true,
      sort: ({ type }) => type,
      cell: ({ type, shared }) => (shared ? `${type}, shared` : type),
    },
    {
      title: "Used",
      optional: true,
      sort: usedShare,
      cell: (storage) =>
        storage.totalBytes ? <Meter compact label={`Used space of ${storage.name}`} value={usedShare(storage)} /> : "–",
    },
    {
      title: "Size",
      width: 100,
      optional: true,
      align: "right",
      sort: ({ totalBytes }) => totalBytes,
      cell: ({ totalBytes }) => (totalBytes ? bytes(totalBytes) : "–"),
    },
    {
      title: "Content",
      optional: true,
      cell: ({ content }) => <span class="muted">{contentText(content)}</span>,
    },
  ];
  return (
    <Table
      label="Storages"
      rows={rows}
      rowKey={({ node, name }) => `${name} on ${node}`}
      columns={columns}
      sort="Storage"
      wrap
      menu={menu}
      empty="No storages match"
    />
  );
}
