// The fields that adding and editing a storage share.
import { sentence } from "../api/errors.js";
import { nodes } from "../state/resources.js";
import { CheckField, ChecksField, FieldRow, type FormState, TextArea, TextField, toast } from "../ui/index.js";
import { CONTENT } from "./space.js";
import { BLANK, type HostValues, holds, type Input, isPassword } from "./types.js";

interface Props<V> {
  form: FormState<V>;
}

/** Why a definition needs the root password. */
export const WHY_ROOT = "A storage gives access to paths and devices of the hosts.";

/** Reports a change with the server's warnings. */
export function report(done: string, warnings: string[]): void {
  toast([done, ...warnings.map(sentence)].join(" "), warnings.length ? "warn" : "good");
}

/** The settings of a type. `exists`: the storage may have a secret, which cannot be read. */
export function HostFields<V extends HostValues>({
  form,
  inputs,
  exists,
}: Props<V> & { inputs: Input[]; exists?: boolean }) {
  const props = ({ key, label, hint, required, placeholder }: Input) => ({
    form,
    name: key,
    label,
    hint,
    required,
    placeholder: exists && (isPassword(key) || key === "keyring") ? "Unchanged" : placeholder,
  });
  const lines = inputs.filter(({ key }) => BLANK[key] === "" && key !== "keyring");
  const checks = inputs.filter(({ key }) => BLANK[key] === false);
  const keyring = inputs.find(({ key }) => key === "keyring");
  return (
    <>
      {lines.length > 0 && (
        <FieldRow>
          {lines.map((one) => (
            <TextField key={one.key} {...props(one)} type={isPassword(one.key) ? "password" : "text"} />
          ))}
        </FieldRow>
      )}
      {keyring && <TextArea {...props(keyring)} rows={2} mono />}
      {checks.length > 0 && (
        <FieldRow>
          {checks.map((one) => (
            <CheckField key={one.key} {...props(one)} />
          ))}
        </FieldRow>
      )}
    </>
  );
}

/** The content that a storage of this type takes. */
export function ContentField<V extends { content: string[] }>({ form, type }: Props<V> & { type: string }) {
  const options = Object.entries(CONTENT).flatMap(([value, label]) => (holds(type, value) ? [{ value, label }] : []));
  return <ChecksField form={form} name="content" label="Content" options={options} />;
}

/** The nodes that may use a storage. `listed` may name nodes that have left the cluster. */
export function NodesField<V extends { nodes: string[] }>({ form, listed = [] }: Props<V> & { listed?: string[] }) {
  const options = [...new Set([...nodes.value.map(({ name }) => name), ...listed])];
  const hint = "With none selected, all nodes use it, including those that join later.";
  return <ChecksField form={form} name="nodes" label="Only on these nodes" options={options} hint={hint} />;
}
