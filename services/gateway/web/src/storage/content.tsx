// The volumes and files of a storage, by content type.
import "./storage.css";

import { useEffect, useState } from "preact/hooks";

import { ArchiveService } from "../../gen/quorate/guest/v1/archive_pb.js";
import { type Content, ContentService } from "../../gen/quorate/guest/v1/storage_pb.js";
import { StorageResource_State as State } from "../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../api/client.js";
import { rootHeaders } from "../api/root-password.js";
import { deleteAsRoot } from "../login/root-password.js";
import { can, canSomewhere, mayActAsRoot } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { findGuest, findStorage, onlineNodes, type StorageProps } from "../state/resources.js";
import { href, route } from "../state/router.js";
import { runTask, startTask } from "../tasks/start.js";
import { isActive, tasks } from "../tasks/store.js";
import {
  Badge,
  Button,
  bytes,
  Card,
  type Column,
  confirm,
  Empty,
  Filter,
  GuestLink,
  Loaded,
  lazy,
  type MenuItem,
  millis,
  openDialog,
  Table,
  Tabs,
  Time,
  useQuery,
} from "../ui/index.js";
import { CONTENT } from "./space.js";
import { Unavailable } from "./summary.js";
import { transfers } from "./transfers.js";
import { UploadDialog } from "./upload.js";
import { TransferMeter } from "./upload-parts.js";

const RestoreDialog = lazy(() => import("../guests/backups/restore.js").then((module) => module.RestoreDialog), true);
const FilesDialog = lazy(() => import("../guests/backups/files.js").then((module) => module.FilesDialog), true);
const ImportDialog = lazy(() => import("../guests/create/appliance.js").then((module) => module.ImportDialog), true);

const HINTS: Record<string, string> = {
  iso: "Upload an installer, then create a VM that boots from it.",
  import: "Upload an OVA, a cloud image or another disk image, then create a VM from it.",
  images: "Disks appear here when a VM is created on this storage.",
  rootdir: "Volumes appear here when a container is created on this storage.",
  vztmpl: "Upload a template or download it from a URL, then create a container from it.",
  backup: "Back up a guest from its Backups tab, or schedule a backup job.",
  snippets: "Add a snippet with pvesm upload, or cloud-init data also through the API.",
};

const nameOf = ({ volumeId }: Content) => volumeId.replace(/^.*[:/]/, "");

function columnsOf(type: string): (Column<Content> | false)[] {
  const isVolume = type === "images" || type === "rootdir";
  const name = (file: Content) => (
    <span title={file.volumeId}>
      {nameOf(file)} {file.protected && <Badge>protected</Badge>}
    </span>
  );
  return [
    { title: "Name", sort: nameOf, cell: name },
    (isVolume || type === "backup") && {
      title: "Guest",
      optional: true,
      sort: ({ vmid }) => vmid,
      cell: ({ vmid, ofEarlierGuest }) =>
        ofEarlierGuest ? `${vmid} (deleted)` : vmid ? <GuestLink vmid={vmid} /> : "–",
    },
    type === "backup" && {
      title: "Notes",
      optional: true,
      cell: ({ notes }) => <span title={notes}>{notes.split("\n")[0]}</span>,
    },
    { title: "Format", optional: true, width: 100, sort: ({ format }) => format, cell: ({ format }) => format },
    !isVolume && {
      title: "Date",
      optional: true,
      width: 160,
      sort: ({ modified }) => millis(modified),
      cell: ({ modified }) => <Time ms={millis(modified)} />,
    },
    isVolume && {
      title: "Allocated",
      optional: true,
      width: 110,
      align: "right",
      sort: ({ allocatedBytes }) => allocatedBytes,
      cell: ({ allocatedBytes }) => bytes(allocatedBytes),
    },
    {
      title: "Size",
      width: 100,
      align: "right",
      sort: ({ sizeBytes }) => sizeBytes,
      cell: ({ sizeBytes }) => bytes(sizeBytes),
    },
  ];
}

async function listAll(node: string, storage: string, content: string, signal: AbortSignal): Promise<Content[]> {
  const all: Content[] = [];
  let pageToken = "";
  do {
    const page = await client(ContentService, node).listContent(
      { storage, content, pageSize: 5000, pageToken },
      { signal },
    );
    all.push(...page.contents);
    pageToken = page.nextPageToken;
  } while (pageToken);
  return all;
}

function Volumes({ storage, type }: StorageProps & { type: string }) {
  const { node, name } = storage;
  const path = `/storage/${name}`;
  const [filter, setFilter] = useState("");
  const query = useQuery((signal) => listAll(node, name, type, signal), [node, name, type], { every: 30_000 });
  // Nearly every change of the content is a task.
  const lastEnded = tasks.value
    .filter((task) => !isActive(task) && (storage.shared || task.node === node))
    .map(({ upid }) => upid)
    .join();
  useEffect(() => void query.reload(), [lastEnded]);

  const needsRoot = type === "vztmpl" || type === "snippets";
  const remove = (file: Content) => {
    const { volumeId, vmid } = file;
    const isVolume = type === "images" || type === "rootdir";
    // Only its guest's node knows whether a volume on a shared storage is being written.
    const owner = (isVolume && storage.shared && findGuest(vmid)?.node) || node;
    const title = `Delete ${nameOf(file)}?`;
    const body = `Its ${bytes(file.sizeBytes)} are deleted from ${name}. This cannot be undone.`;
    const run = (credentials: Record<string, string> = {}) =>
      runTask(`Delete ${nameOf(file)}`, (options) =>
        client(ContentService, owner).deleteContent(
          { volumeId },
          { ...options, headers: [...new Headers(options.headers), ...Object.entries(credentials)] },
        ),
      ).then(query.reload);
    const why = "Templates and snippets may run as root.";
    if (needsRoot) deleteAsRoot({ title, body, why, run: (proof) => run(rootHeaders(proof)) });
    else confirm({ title, body, action: "Delete", danger: true, typed: isVolume ? nameOf(file) : undefined, run });
  };
  const menu = (file: Content): MenuItem[] => {
    const ownsBackup =
      type === "backup" && can(path, "Datastore.AllocateSpace") && can(`/vms/${file.vmid}`, "VM.Backup");
    const mayManage = ownsBackup || can(path, "Datastore.Allocate");
    const mayCreate = canSomewhere("/vms", "VM.Allocate") || canSomewhere("/pool", "VM.Allocate");
    const mayRestore = type === "backup" && mayManage && (ownsBackup || mayCreate);
    const nodes = () => [node, ...onlineNodes.value.filter((other) => storage.shared && findStorage(other, name))];
    return [
      mayCreate &&
        ["ova", "ovf"].includes(file.format) && {
          label: "Import as VM",
          icon: "download",
          disabled: readOnly.value,
          run: () => openDialog((close) => <ImportDialog source={file.volumeId} nodes={nodes()} close={close} />),
        },
      mayRestore && {
        label: "Restore",
        icon: "undo",
        disabled: readOnly.value,
        run: () => openDialog((close) => <RestoreDialog node={node} backup={file} close={close} />),
      },
      mayManage &&
        file.format === "restic" && {
          label: "Show files",
          icon: "folder",
          run: () => openDialog((close) => <FilesDialog node={node} archive={file.volumeId} close={close} />),
        },
      { label: "Copy volume ID", icon: "copy", run: () => navigator.clipboard.writeText(file.volumeId) },
      mayManage &&
        (!needsRoot || mayActAsRoot()) && {
          label: "Delete",
          icon: "trash",
          danger: true,
          disabled: file.protected && "This backup is protected.",
          run: () => remove(file),
        },
    ];
  };

  const isUploadable = type === "iso" || type === "import" || (type === "vztmpl" && mayActAsRoot());
  const content = isUploadable && can(path, "Datastore.AllocateTemplate") ? type : undefined;
  const add = (source: "file" | "url") =>
    content &&
    openDialog((close) => (
      <UploadDialog
        node={node}
        storage={name}
        content={content}
        source={source}
        onDone={query.reload}
        onClose={close}
      />
    ));
  const uploads = transfers.value.filter(
    (transfer) => transfer.storage === name && (storage.shared || transfer.node === node),
  );
  const check = () =>
    void confirm({
      title: `Check the backups on ${name}?`,
      body: "All their data is read back, which can take hours. Backups continue meanwhile.",
      action: "Check",
      run: () =>
        startTask(`Check the backups on ${name}`, (options) =>
          client(ArchiveService, node).checkBackups({ storage: name }, options),
        ),
    });
  const what = (CONTENT[type] ?? type).replace(/^[A-Z][a-z]/, (start) => start.toLowerCase());
  return (
    <>
      <div class="toolbar">
        <Filter what={what} value={filter} onInput={setFilter} />
        <span class="spacer" />
        {storage.type === "restic" && can(path, "Datastore.Allocate") && (
          <Button icon="shield" disabled={readOnly.value} onClick={check}>
            Check now
          </Button>
        )}
        {content && can(`/nodes/${node}`, "Sys.AccessNetwork") && (
          <Button icon="download" onClick={() => add("url")}>
            Download from URL
          </Button>
        )}
        {content && (
          <Button kind="primary" icon="upload" onClick={() => add("file")}>
            Upload
          </Button>
        )}
      </div>
      {uploads.map((transfer) => (
        <Card key={transfer.started}>
          <div class="storage-transfer">
            <TransferMeter transfer={transfer} />
            <Button label={`Cancel upload of ${transfer.filename}`} onClick={transfer.cancel}>
              Cancel
            </Button>
          </div>
        </Card>
      ))}
      <Card flush>
        <Loaded query={query}>
          {(all) => (
            <Table
              label={CONTENT[type] ?? type}
              rows={all.filter(({ volumeId, notes }) =>
                `${volumeId} ${notes}`.toLowerCase().includes(filter.trim().toLowerCase()),
              )}
              rowKey={nameOf}
              columns={columnsOf(type)}
              sort={type === "backup" ? "Date" : "Name"}
              descending={type === "backup"}
              menu={menu}
              empty={
                all.length ? (
                  `No ${what} match`
                ) : (
                  <Empty title={`No ${what}`} icon="storage">
                    {HINTS[type]}
                  </Empty>
                )
              }
            />
          )}
        </Loaded>
      </Card>
    </>
  );
}

/** The view. */
export function StorageContent({ storage }: StorageProps) {
  const types = Object.keys(CONTENT).filter((type) => storage.content.includes(type));
  const type = types.find((one) => one === route.value.rest[0]) ?? types[0];
  if (storage.state === State.UNAVAILABLE) return <Unavailable storage={storage} />;
  if (!type) return <Empty title="This storage takes no content" icon="storage" />;
  return (
    <div class="stack">
      <Tabs
        label="Content types"
        tabs={types.map((one) => ({ label: CONTENT[one] ?? one, href: href.sub(one), current: one === type }))}
      />
      <Volumes key={type} storage={storage} type={type} />
    </div>
  );
}
