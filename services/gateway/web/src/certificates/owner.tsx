// Whom a new custom certificate is for: the node, or the floating address.
import { type Certificate, Certificate_Kind as Kind } from "../../gen/quorate/cluster/v1/certificate_pb.js";
import { can } from "../state/permissions.js";
import { type FormState, Notice, SelectField } from "../ui/index.js";

/** Props of the dialogs that install a certificate. */
export interface InstallProps {
  node: string;
  certificates: Certificate[];
  changed: () => unknown;
  close: () => void;
}

/** Whether `owner`, which is `node` or `floating`, has a custom certificate. */
export const hasCustom = ({ certificates }: InstallProps, owner: string): boolean =>
  certificates.some(({ kind }) => kind === (owner === "floating" ? Kind.FLOATING : Kind.CUSTOM));

/** The choice, and a warning if it replaces a certificate. */
export function OwnerField<V extends { owner: string }>({ form, ...props }: InstallProps & { form: FormState<V> }) {
  const options = [
    { value: "node", label: `Node ${props.node}` },
    { value: "floating", label: "The floating address" },
  ];
  return (
    <>
      {can("/", "Sys.Modify") && <SelectField form={form} name="owner" label="For" options={options} />}
      {hasCustom(props, form.values.owner) && (
        <Notice tone="warn">This replaces the current custom certificate.</Notice>
      )}
    </>
  );
}
