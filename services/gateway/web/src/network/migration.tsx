// The migration network in datacenter.cfg.
import { isOn } from "../api/properties.js";
import { optionsOf, withOptions } from "../placement/datacenter.js";
import { DATACENTER, editDatacenter, readDatacenter } from "../placement/datacenter-file.js";
import { can } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { Button, Card, FormDialog, Loaded, list, openDialog, TextField, useForm, useQuery } from "../ui/index.js";
import { useAddresses } from "./addresses.js";
import { addressIn, commonSubnets, subnetOf } from "./subnets.js";

/** A network needs a type beside it, which stays the one in force. */
function withNetwork(text: string, network: string): string {
  const options = optionsOf(text, "migration");
  const type = isOn(optionsOf(text, "migration_unsecure").get("")) ? "insecure" : "secure";
  return withOptions(text, "migration", options.get("") || options.get("type") ? { network } : { "": type, network });
}

/** The migration network; empty if none is set. */
export const useMigrationNetwork = () =>
  useQuery(async (signal) => optionsOf((await readDatacenter(signal)).text, "migration").get("network") ?? "", [], {
    watch: DATACENTER,
    enabled: can("/", "Sys.Audit"),
  });

function MigrationDialog({ stored, close }: { stored: string; close: () => void }) {
  const addresses = useAddresses();
  const problem = (network: string) => {
    if (!subnetOf(network)) return "Enter a network such as 10.1.2.0/24.";
    const outside = [...addresses].flatMap(([node, own]) => (addressIn(network, own) ? [] : [node]));
    return outside.length > 0 && `First give ${list(outside)} an address in this network, in the node's Network tab.`;
  };
  const form = useForm({
    initial: { network: stored },
    validate: ({ network }) => ({ network: network.trim() && problem(network) }),
    submit: ({ network }) => editDatacenter((text) => withNetwork(text, subnetOf(network))),
  });
  const common = commonSubnets([...addresses.values()]);
  const hint = `Leave it empty to use the nodes' own addresses. ${common.length ? `The nodes share ${list(common)}.` : ""}`;
  return (
    <FormDialog title="Migration network" form={form} close={close}>
      <TextField form={form} name="network" label="Network" suggestions={common} hint={hint} />
    </FormDialog>
  );
}

/** The card. */
export function MigrationNetwork() {
  const query = useMigrationNetwork();
  const open = () => openDialog((close) => <MigrationDialog stored={query.data ?? ""} close={close} />);
  const edit = query.data !== undefined && can("/", "Sys.Modify") && (
    <Button icon="edit" label="Edit the migration network" disabled={readOnly.value} onClick={open}>
      Edit
    </Button>
  );
  return (
    <Card title="Migration network" actions={edit}>
      <Loaded query={query}>
        {(network) => (
          <p>Migrations use {network || "the nodes' own addresses, and can delay a link that shares them"}.</p>
        )}
      </Loaded>
    </Card>
  );
}
