// Adding and removing a link of the ring.
import type { MessageInitShape } from "@bufbuild/protobuf";

import { type ChangeLinkRequestSchema, LinkService } from "../../gen/quorate/cluster/v1/link_pb.js";
import { client } from "../api/client.js";
import { type RootProof, rootHeaders } from "../api/root-password.js";
import { deleteAsRoot, NO_PROOF, ROOT_ERRORS, ROOT_FIELDS, RootPassword } from "../login/root-password.js";
import { configured, readOnly } from "../state/quorum.js";
import { Button, FormDialog, openDialog, SelectField, TextField, useForm } from "../ui/index.js";
import { useAddresses } from "./addresses.js";
import { addressIn, commonSubnets } from "./subnets.js";

const WHY_ROOT = "Links carry the cluster's secrets.";

const changeLink = (change: MessageInitShape<typeof ChangeLinkRequestSchema>["change"], proof: RootProof) =>
  client(LinkService).changeLink({ change }, { headers: rootHeaders(proof) });

function AddLink({ started, close }: { started: () => unknown; close: () => void }) {
  const nodes = configured.value?.nodes ?? [];
  const known = useAddresses();
  const form = useForm<{ network: string; rootPassword: string; rootCode: string; [address: `of ${string}`]: string }>({
    initial: { network: "", ...NO_PROOF },
    errors: ROOT_ERRORS,
    fields: ROOT_FIELDS,
    submit(values) {
      const addresses = Object.fromEntries(nodes.map(({ name }) => [name, values[`of ${name}`]?.trim() ?? ""]));
      return changeLink({ case: "add", value: { addresses } }, values).then(started);
    },
  });
  const used = nodes.flatMap(({ linkAddresses }) => linkAddresses);
  const fill = (network: string) => {
    for (const [name, own] of known) form.set(`of ${name}`, addressIn(network, own) ?? "");
  };
  return (
    <FormDialog title="Add link" form={form} close={close} action="Add">
      <p>
        With another link, the cluster survives the failure of a network. A link that does not come up is removed again.
      </p>
      <SelectField
        form={form}
        name="network"
        label="Network"
        onChoose={fill}
        options={commonSubnets([...known.values()]).filter((network) => !addressIn(network, used))}
        hint="Fills in the addresses. To set up a network, use a node's Network tab."
      />
      {nodes.map(({ name }) => (
        <TextField key={name} form={form} name={`of ${name}`} label={`Address of ${name}`} required />
      ))}
      <RootPassword form={form} why={WHY_ROOT} />
    </FormDialog>
  );
}

/** The buttons. `removable` is the number of the selected link, unless it is the first. */
export function LinkActions({ removable, started }: { removable?: number; started: () => unknown }) {
  const remove = (link: number) =>
    deleteAsRoot({
      title: `Delete link ${link}`,
      body: "The other links must connect all nodes. The hosts keep their addresses.",
      why: WHY_ROOT,
      run: (proof) => changeLink({ case: "remove", value: { link } }, proof).then(started),
    });
  return (
    <>
      {removable !== undefined && (
        <Button icon="trash" disabled={readOnly.value} onClick={() => remove(removable)}>
          Delete link {removable}
        </Button>
      )}
      <Button
        icon="plus"
        disabled={readOnly.value}
        onClick={() => openDialog((close) => <AddLink started={started} close={close} />)}
      >
        Add link
      </Button>
    </>
  );
}
