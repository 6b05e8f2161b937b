// Ordering a certificate from an ACME server.
import { AcmeService } from "../../gen/quorate/cluster/v1/acme_pb.js";
import { NodeOptionsService } from "../../gen/quorate/cluster/v1/host_pb.js";
import { client } from "../api/client.js";
import { parseProperties } from "../api/properties.js";
import { startTask } from "../tasks/start.js";
import { FieldRow, FormDialog, KeyValues, Loaded, SelectField, useForm, useQuery } from "../ui/index.js";
import { hasCustom, type InstallProps, OwnerField } from "./owner.js";

/** The account and the domains in a node's options. */
async function readOrder(node: string, signal: AbortSignal) {
  const { options } = await client(NodeOptionsService, node).getNodeOptions({}, { signal });
  const acme = parseProperties(options.acme ?? "");
  const single = Object.entries(options).flatMap(([key, value]) =>
    /^acmedomain[0-5]$/.test(key) ? (parseProperties(value, "domain").get("domain") ?? []) : [],
  );
  return {
    account: acme.get("account") ?? "default",
    domains: [...(acme.get("domains")?.match(/[^\s;]+/g) ?? []), ...single.sort()],
  };
}

/** Starts an order as a task. */
export function OrderDialog(props: InstallProps) {
  const { node } = props;
  const api = client(AcmeService, node);
  const form = useForm({
    initial: { owner: "node", account: "", plugin: "" },
    async submit({ owner, ...chosen }) {
      const request = { force: hasCustom(props, owner), ...(owner === "floating" && { floating: true, ...chosen }) };
      const { done } = await startTask("Order a certificate", (call) => api.orderAcmeCertificate(request, call));
      void done.then(props.changed);
    },
  });
  const floating = form.values.owner === "floating";
  const order = useQuery((signal) => readOrder(node, signal), [], { watch: `nodes/${node}/config` });
  const choices = useQuery(
    (signal) => Promise.all([api.listAcmeAccounts({}, { signal }), api.listAcmePlugins({}, { signal })]),
    [],
    { enabled: floating },
  );
  const usual = { value: "", label: "Last used, or default" };
  return (
    <FormDialog
      title="Order certificate"
      form={form}
      close={props.close}
      action="Order"
      disabled={!floating && order.data?.domains.length === 0 && `${node} has no ACME domains.`}
    >
      <OwnerField form={form} {...props} />
      {floating ? (
        <Loaded query={choices}>
          {([{ accounts }, { plugins }]) => (
            <FieldRow>
              <SelectField
                form={form}
                name="account"
                label="Account"
                options={[usual, ...accounts.map(({ name }) => name)]}
              />
              <SelectField
                form={form}
                name="plugin"
                label="Challenge plugin"
                options={[usual, ...plugins.map(({ id }) => id)]}
              />
            </FieldRow>
          )}
        </Loaded>
      ) : (
        <Loaded query={order}>
          {({ account, domains }) => (
            <KeyValues
              items={[
                ["Account", account],
                ["Domains", domains.join(", ") || "None"],
              ]}
            />
          )}
        </Loaded>
      )}
      <p class="muted">
        The certificate is renewed automatically. Before the first order, run <code>pvenode acme account register</code>
        {!floating && (
          <>
            {" "}
            and <code>pvenode config set --acme domains=NAME</code>
          </>
        )}{" "}
        on {node}.
      </p>
    </FormDialog>
  );
}
