/** The form that creates a container. */
import { readOnly } from "../../state/quorum.js";
import { Advanced, CheckField, FieldRow, FormDialog, Notice, TextField, useForm } from "../../ui/index.js";
import { useImages } from "../config/sources.js";
import { MEMORY } from "../config/system.js";
import { Access, Extras, Identity, ImageSelect, Placement, Resources, StartCheck } from "./fields.js";
import { type CreateProps, draftOf, RUNNING, useOutcome } from "./outcome.js";
import { CONTAINER, problemsOf } from "./plan.js";
import { CREATE_ERRORS, createContainer, fieldOf } from "./submit.js";

const NO_TEMPLATE = "There is no container template on your storages. Only root on a node can add one, with pvesm.";

/** One form for an unprivileged container from a template. */
export function CreateContainer(props: CreateProps) {
  const finish = useOutcome();
  const form = useForm({
    initial: { ...CONTAINER, node: props.node ?? "", pool: props.pool ?? "" },
    draft: draftOf("container", props),
    validate: (values) => ({
      ...problemsOf(values, true),
      password: values.password !== "" && values.password.length < 5 && "Use at least 5 characters.",
    }),
    submit: (values) => finish(createContainer(values)),
    errors: CREATE_ERRORS,
    fields: fieldOf,
  });
  const { images, failures } = useImages(["vztmpl"]).data ?? {};
  const hosts = images?.find((image) => image.volume === form.values.image)?.nodes;
  return (
    <FormDialog title="Create container" form={form} close={props.close} action="Create" wide disabled={readOnly.value}>
      <Identity form={form} label="Host name" />
      <ImageSelect
        form={form}
        label="Template"
        images={images}
        hint={failures?.[0] ?? (images?.length === 0 ? NO_TEMPLATE : undefined)}
      />
      <Placement form={form} only={hosts} why="does not have the template" />
      <Resources form={form} container />
      <TextField
        form={form}
        name="password"
        label="Root password"
        type="password"
        placeholder="None"
        hint="Without a password, root can log in only with an SSH key."
      />
      <Access form={form} />
      <StartCheck form={form} />
      <Advanced>
        <FieldRow>
          <TextField form={form} name="swap" label="Swap" {...MEMORY} min={0} required />
          <TextField form={form} name="nameserver" label="DNS servers" placeholder="As the node" />
        </FieldRow>
        <Extras form={form} />
        <CheckField
          form={form}
          name="nesting"
          label="Nesting"
          hint="Needed by Docker and by recent versions of systemd."
        />
      </Advanced>
      {form.busy && <Notice>{RUNNING}</Notice>}
    </FormDialog>
  );
}
