// The form that adds a storage.
import { StorageConfigService } from "../../gen/quorate/guest/v1/storage_pb.js";
import { client } from "../api/client.js";
import { type Failure, sentence } from "../api/errors.js";
import { rootHeaders } from "../api/root-password.js";
import { NO_PROOF, ROOT_ERRORS, ROOT_FIELDS, RootPassword } from "../login/root-password.js";
import { readOnly } from "../state/quorum.js";
import { onlineNodes } from "../state/resources.js";
import { session } from "../state/session.js";
import { Advanced, FieldRow, FormDialog, type FormState, SelectField, TextField, useForm } from "../ui/index.js";
import { ContentField, HostFields, NodesField, report, WHY_ROOT } from "./fields.js";
import { BLANK, holds, printed, settingIn, TYPES } from "./types.js";

const INITIAL = {
  ...BLANK,
  name: "",
  type: "nfs",
  content: ["iso", "import", "images", "rootdir", "vztmpl", "backup"],
  nodes: [] as string[],
  comment: "",
  ...NO_PROOF,
};
type Values = typeof INITIAL;

const OPTIONS = Object.entries(TYPES).map(([value, { label }]) => ({ value, label }));
const inputsOf = (type: string) => TYPES[type]?.inputs ?? [];
const contentOf = ({ type, content }: Values) => content.filter((one) => holds(type, one));

/** The node that adds the storage. It tries a storage only if it may use it. */
function tester({ nodes }: Values): string {
  const here = session.value?.node ?? "";
  return nodes.includes(here) ? here : (nodes.find((node) => onlineNodes.value.includes(node)) ?? here);
}

function validate(values: Values) {
  const uses = (key: string) => inputsOf(values.type).some((input) => input.key === key);
  const absolute = (key: "path" | "export") =>
    uses(key) && !values[key].trim().startsWith("/") && "Enter a path that starts with /.";
  const secret = values.type === "restic" ? "access-secret" : "password";
  return {
    name:
      !/^[a-z][\w.-]{0,99}$/i.test(values.name.trim()) &&
      'Enter a letter, then up to 99 letters, digits, "-", "_" or ".".',
    path: absolute("path"),
    export: absolute("export"),
    username: uses(secret) && values[secret] && !values.username.trim() && "A password needs a user name.",
    content: contentOf(values).length === 0 && "Select at least one content type.",
  };
}

function fieldOf({ reason, message }: Failure, type: string): string | undefined {
  if (reason in ROOT_FIELDS) return ROOT_FIELDS[reason];
  if (reason === "STORAGE_EXISTS") return "name";
  if (reason === "STORAGE_INVALID") return settingIn(message, inputsOf(type));
  // With several settings, any of them may be the cause.
  const [only, other] = inputsOf(type).filter(({ key, advanced }) => BLANK[key] === "" && !advanced);
  return reason === "STORAGE_UNUSABLE" && !other ? only?.key : undefined;
}

async function add(values: Values): Promise<void> {
  const name = values.name.trim();
  const entries = [
    ...inputsOf(values.type).map(({ key }) => ({ key, value: printed(key, values) })),
    { key: "content", value: contentOf(values).join(",") },
    { key: "nodes", value: values.nodes.join(",") },
    { key: "comment", value: values.comment.trim() },
  ].filter(({ value }) => value);
  const { warnings } = await client(StorageConfigService, tester(values)).addStorage(
    { storage: { name, type: values.type, entries } },
    { headers: rootHeaders(values) },
  );
  report(`Storage ${name} was added.`, warnings);
}

/** The dialog. */
export function AddStorage({ close }: { close: () => void }) {
  const form: FormState<Values> = useForm<Values>({
    initial: INITIAL,
    draft: "add-storage",
    validate,
    submit: add,
    errors: {
      ...ROOT_ERRORS,
      STORAGE_EXISTS: "A storage of this name exists.",
      STORAGE_INVALID: ({ message }) => sentence(message.replace(/^storage '[^']*': /, "")),
      STORAGE_UNUSABLE: ({ message }) =>
        sentence(
          message
            .replace(/^.*?on this node:/, `the storage does not work on ${tester(form.values)}:`)
            .replace("use --disable 1 or --nodes", "select only the nodes on which it works"),
        ),
    },
    fields: (failure) => fieldOf(failure, form.values.type),
  });
  const { type } = form.values;
  const inputs = inputsOf(type);
  return (
    <FormDialog title="Add storage" form={form} close={close} action="Add" wide disabled={readOnly.value}>
      <FieldRow>
        <TextField form={form} name="name" label="Name" placeholder="nas" required autoFocus />
        <SelectField form={form} name="type" label="Type" options={OPTIONS} hint={TYPES[type]?.hint} />
      </FieldRow>
      <HostFields form={form} inputs={inputs.filter(({ advanced }) => !advanced)} />
      <ContentField form={form} type={type} />
      <Advanced>
        <HostFields form={form} inputs={inputs.filter(({ advanced }) => advanced)} />
        <NodesField form={form} />
        <TextField form={form} name="comment" label="Comment" />
      </Advanced>
      <RootPassword form={form} why={WHY_ROOT} />
    </FormDialog>
  );
}
