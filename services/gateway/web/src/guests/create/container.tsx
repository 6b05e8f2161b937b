/** The form that creates a container. */
import { readOnly } from "../../state/quorum.js";
import {
  Advanced,
  CheckField,
  FieldRow,
  FormDialog,
  type FormState,
  Notice,
  TextField,
  useForm,
} from "../../ui/index.js";
import { mayUpload, useImages } from "../config/sources.js";
import { MEMORY } from "../config/system.js";
import { UploadButton } from "../config/upload.js";
import { DOWNLOADING, type Offer, useOffers, withDownload } from "./catalog.js";
import { Access, Extras, Identity, ImageSelect, Launch, Placement, Resources } from "./fields.js";
import { type CreateProps, draftOf, once, RUNNING, useOutcome } from "./outcome.js";
import { CONTAINER, problemsOf } from "./plan.js";
import { CREATE_ERRORS, createContainer, fieldOf } from "./submit.js";

/** One form for an unprivileged container from a template. */
export function CreateContainer(props: CreateProps) {
  const finish = useOutcome();
  const form: FormState<typeof CONTAINER> = useForm({
    initial: { ...CONTAINER, node: props.node ?? "", pool: props.pool ?? "" },
    draft: draftOf("container", props),
    validate: (values) => ({
      ...problemsOf(values, true),
      password: values.password !== "" && values.password.length < 5 && "Use at least 5 characters.",
    }),
    submit: (values) => finish(withDownload(values, offer).then((ready) => once(ready, createContainer))),
    errors: CREATE_ERRORS,
    fields: fieldOf,
  });
  const { node } = form.values;
  const found = useImages(["vztmpl"]);
  const { images, failures } = found.data ?? {};
  const uploaded = (volume: string) => found.reload().then(() => form.set("image", volume));
  const noTemplate = `There is no container template on your storages yet. ${mayUpload(node, "vztmpl") ? "Upload one; this form keeps your input." : "Ask an administrator to upload one."}`;
  const offers = useOffers("vztmpl");
  const offer: Offer | undefined = offers?.find(({ value }) => value === form.values.image);
  const hosts = (offer ?? images?.find((image) => image.volume === form.values.image))?.nodes;
  return (
    <FormDialog title="Create container" form={form} close={props.close} action="Create" wide disabled={readOnly.value}>
      <Identity form={form} label="Host name" />
      <div class="config-with-button">
        <ImageSelect
          form={form}
          label="Template"
          images={images}
          offers={offers}
          hint={failures?.[0] ?? (images?.length === 0 && offers?.length === 0 ? noTemplate : undefined)}
        />
        <UploadButton node={node} content="vztmpl" uploaded={uploaded} />
      </div>
      <Placement form={form} only={hosts} why={offer ? "has no storage for it" : "does not have the template"} />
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
      <Launch form={form} storage={form.values.storage} />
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
      {form.busy && <Notice>{offer ? DOWNLOADING : RUNNING}</Notice>}
    </FormDialog>
  );
}
