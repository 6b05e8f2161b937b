// The first steps in a cluster that has no guests.
import type { ComponentChildren } from "preact";

import { can } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { guests, loaded, nodes, storages } from "../state/resources.js";
import { href } from "../state/router.js";
import { Button } from "../ui/button.js";
import { Icon } from "../ui/icon.js";
import { Card } from "../ui/parts.js";
import { AddStorageButton, createContainer, createVm, hasSharedDisks, mayAddStorage, mayCreate } from "./create.js";

function Step(props: { title: string; text: string; done?: boolean; children?: ComponentChildren }) {
  return (
    <li class={props.done ? "done" : undefined}>
      <strong>
        {props.title} {props.done && <Icon name="check" />}
      </strong>
      <p class="muted">{props.text}</p>
      <div class="row">{props.children}</div>
    </li>
  );
}

/** A short checklist, until the first guest exists. */
export function FirstRun() {
  if (!loaded.value || guests.value.length > 0 || !mayCreate()) return null;
  const usable = storages.value.filter(
    ({ name, content }) => content.includes("iso") && can(`/storage/${name}`, "Datastore.AllocateTemplate"),
  );
  const target = usable.find(({ shared }) => shared) ?? usable[0];
  const size = nodes.value.length;
  return (
    <Card title="Get started">
      <ol class="steps">
        {can("/", "Sys.Modify") && (
          <Step
            title="Join nodes"
            done={size >= 3}
            text={
              size >= 3
                ? `The cluster has ${size} nodes, so it keeps quorum if one fails.`
                : "With three nodes, the cluster keeps quorum if one fails. Guests also run on a single node."
            }
          >
            <Button href={href.cluster("nodes")} icon="node">
              Show nodes
            </Button>
          </Step>
        )}
        {mayAddStorage() && (
          <Step
            title="Add shared storage"
            done={hasSharedDisks()}
            text="With disks on NFS, SMB or Ceph, HA can restart a VM on another node. Without, each node uses its own."
          >
            <AddStorageButton />
          </Step>
        )}
        {target && (
          <Step
            title="Add an image"
            text="Optional: the forms below download common Linux systems. For others, upload an ISO or a disk image."
          >
            <Button href={href.storage(target.node, target.name, "content")} icon="upload">
              Open storage {target.name}
            </Button>
          </Step>
        )}
        <Step title="Create a guest" text="One short form, with defaults that suit most guests. Then open its console.">
          <Button kind="primary" icon="vm" disabled={readOnly.value} onClick={() => createVm()}>
            Create VM
          </Button>
          <Button icon="container" disabled={readOnly.value} onClick={() => createContainer()}>
            Create container
          </Button>
        </Step>
      </ol>
    </Card>
  );
}
