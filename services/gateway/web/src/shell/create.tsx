// The commands that create guests and storages.
import { can, canSomewhere, mayActAsRoot } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { findGuest, storages } from "../state/resources.js";
import { route } from "../state/router.js";
import { Button } from "../ui/button.js";
import { openDialog } from "../ui/dialog.js";
import { toast } from "../ui/toast.js";

/** Whether the user may create a guest anywhere. */
export const mayCreate = (): boolean => canSomewhere("/vms", "VM.Allocate") || canSomewhere("/pool", "VM.Allocate");

/** The node or pool that the current page is about. */
function place(): { node?: string; pool?: string } {
  const { kind, ids } = route.peek();
  if (kind === "node" || kind === "storage") return { node: ids[0] };
  return kind === "pool" ? { pool: ids[0] } : kind === "guest" ? { node: findGuest(Number(ids[0]))?.node } : {};
}

const notLoaded = () => toast("The form could not be loaded. Check the connection, then reload the page.", "bad");

/** Opens the form for a new VM. */
export function createVm(where = place()): Promise<void> {
  return import("../guests/create/vm.js").then(
    ({ CreateVm }) => openDialog((close) => <CreateVm {...where} close={close} />),
    notLoaded,
  );
}

/** Opens the form for a new container. */
export function createContainer(where = place()): Promise<void> {
  return import("../guests/create/container.js").then(
    ({ CreateContainer }) => openDialog((close) => <CreateContainer {...where} close={close} />),
    notLoaded,
  );
}

/** Whether the user may add a storage. */
export const mayAddStorage = (): boolean => mayActAsRoot() && can("/storage", "Datastore.Allocate");

/** Whether any storage takes guest disks that all nodes can reach. */
export const hasSharedDisks = (): boolean =>
  storages.value.some(({ shared, content }) => shared && (content.includes("images") || content.includes("rootdir")));

/** Opens the form for a new storage, above any open dialog. It is absent if the user cannot add one. */
export function AddStorageButton(props: { kind?: "primary"; small?: boolean }) {
  if (!mayAddStorage()) return null;
  const open = () =>
    import("../storage/add.js").then(
      ({ AddStorage }) => openDialog((close) => <AddStorage close={close} />),
      notLoaded,
    );
  return (
    <Button {...props} icon="plus" disabled={readOnly.value} onClick={open}>
      Add storage
    </Button>
  );
}

/** The create commands that the user may use. */
export function createItems(where?: { node?: string; pool?: string }) {
  if (!mayCreate()) return [];
  return [
    { label: "Create VM", icon: "vm" as const, disabled: readOnly.value, run: () => createVm(where) },
    {
      label: "Create container",
      icon: "container" as const,
      disabled: readOnly.value,
      run: () => createContainer(where),
    },
  ];
}
