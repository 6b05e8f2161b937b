/** The dialog that edits a setting or adds a device. */
import { useRef, useState } from "preact/hooks";

import { errorText, type Failure } from "../../api/errors.js";
import {
  Advanced,
  CheckField,
  FieldRow,
  FormDialog,
  type FormState,
  openDialog,
  SelectField,
  TextArea,
  TextField,
  useForm,
} from "../../ui/index.js";
import { type Choice, changeOf, type Input, nameOf, problems, readAll, type Values } from "./inputs.js";
import type { Change, Config, ConfigState } from "./model.js";
import { imageChoice, isDiskImage, useBridges, useImages } from "./sources.js";
import { CHANGE_ERRORS, Conflict, type Subject, save } from "./store.js";
import { UploadButton } from "./upload.js";

/** What a dialog edits. */
export interface Editor {
  title: string;
  inputs: Input[];
  note?: string;
  /** The values that a new device starts with. The inputs then edit these, and not the guest's configuration. */
  defaults?: Change;
  /** Turns the edited keys into the change that is saved. */
  finish?: (change: Change, values: Values, state: ConfigState) => Change;
  /** Describes the edited setting, to report a concurrent change. */
  show?: (config: Config) => string;
  /** Keeps the input across a reload of the page. */
  draft?: boolean;
}

interface ControlProps {
  form: FormState<Values>;
  input: Input;
  initial: Values;
  node: string;
}

/** A select that keeps offering the value it started with. */
function Select({ form, input, initial, more = [], hint }: ControlProps & { more?: Choice[]; hint?: string }) {
  const [name, options] = [nameOf(input), [...(input.choices ?? []), ...more]];
  const first = String(initial[name] ?? "");
  if (first && !options.some((option) => option.value === first)) options.unshift({ value: first, label: first });
  const { label, required } = input;
  return <SelectField {...{ form, name, label, options, required }} hint={hint || input.hint} />;
}

function BridgeSelect(props: ControlProps) {
  const { data = [], error } = useBridges(props.node);
  const more = data.map((name) => ({ value: name, label: name }));
  return <Select {...props} more={more} hint={error ? errorText(error) : ""} />;
}

function ImageSelect(props: ControlProps) {
  const isIso = props.input.type === "iso";
  const { data, reload } = useImages(isIso ? ["iso"] : ["import", "iso"], props.node);
  const more = data?.images.filter((image) => isIso || isDiskImage(image)).map((image) => imageChoice(image));
  const uploaded = (volume: string) => reload().then(() => props.form.set(nameOf(props.input), volume));
  return (
    <div class="config-with-button">
      <Select {...props} more={more} hint={data?.failures.join(" ")} />
      <UploadButton node={props.node} content={isIso ? "iso" : "import"} uploaded={uploaded} />
    </div>
  );
}

function Control(props: ControlProps) {
  const { type = "text", choices, label, hint, placeholder, required, unit, min, max, step, suggestions } = props.input;
  const common = { form: props.form, name: nameOf(props.input), label, hint, required };
  if (type === "bridge") return <BridgeSelect {...props} />;
  if (type === "iso" || type === "image") return <ImageSelect {...props} />;
  if (choices) return <Select {...props} />;
  if (type === "flag") return <CheckField {...common} />;
  if (type === "lines") return <TextArea {...common} placeholder={placeholder} rows={10} mono />;
  return <TextField {...common} {...{ type, placeholder, unit, min, max, step, suggestions }} />;
}

function Controls({ inputs, ...rest }: Omit<ControlProps, "input"> & { inputs: Input[] }) {
  const lines: Input[][] = [];
  for (const input of inputs.filter((one) => one.when?.(rest.form.values) ?? true)) {
    if (!input.beside || lines.length === 0) lines.push([]);
    lines.at(-1)?.push(input);
  }
  return (
    <>
      {lines.map((line) => (
        <FieldRow key={line[0] && nameOf(line[0])}>
          {line.map((input) => (
            <Control key={nameOf(input)} input={input} {...rest} />
          ))}
        </FieldRow>
      ))}
    </>
  );
}

/** The input that a rejection is about: the one whose property it names, or the only one of its key. */
function culprit(inputs: Input[], { metadata, message }: Failure): string | undefined {
  const named = inputs.find(({ property }) => property && new RegExp(`'${property}[=']`).test(message));
  const ofKey = inputs.filter((input) => input.key === metadata.key);
  const found = metadata.key ? (named ?? (ofKey.length === 1 ? ofKey[0] : undefined)) : undefined;
  return found && nameOf(found);
}

function EditDialog({ subject, editor, close }: { subject: Subject; editor: Editor; close: () => void }) {
  const { inputs, defaults, finish = (change) => change } = editor;
  const configOf = (state: ConfigState): Config => (defaults ? new Map(Object.entries(defaults)) : state.next);
  const [initial] = useState(() => readAll(inputs, configOf(subject.state)));
  // The configuration that the user has seen; it advances when a conflict is reported.
  const [seen, setSeen] = useState(subject.state);
  // The slots that earlier attempts were to fill. One whose response was lost may have done so.
  const slots = useRef(new Set<string>()).current;
  const form = useForm<Values>({
    initial,
    draft: editor.draft ? `guest-${subject.guest.vmid}-${inputs[0]?.key}` : undefined,
    validate: (values) => problems(inputs, initial, values),
    errors: CHANGE_ERRORS,
    fields: (failure) => culprit(inputs, failure),
    async submit(values) {
      const make = (state: ConfigState) =>
        finish({ ...defaults, ...changeOf(inputs, initial, values, configOf(state)) }, values, state);
      if (defaults) for (const key of Object.keys(make(seen))) if (key !== "boot") slots.add(key);
      const keys = defaults ? [...slots] : inputs.map((input) => input.key);
      try {
        await save({ ...subject, state: seen }, keys, make);
      } catch (error) {
        if (!(error instanceof Conflict)) throw error;
        const { next } = error.state;
        const filled = [...slots].find((key) => next.has(key) && next.get(key) !== seen.next.get(key));
        if (filled) {
          setSeen(error.state);
          throw new Error(
            `${filled} exists already, from an earlier attempt or from somebody else: ${next.get(filled)}. Add again only if you need a second one.`,
          );
        }
        if (keys.some((key) => /\d$/.test(key) && seen.next.has(key) && !error.state.next.has(key))) {
          throw new Error("Somebody else has removed this in the meantime.");
        }
        setSeen(error.state);
        const now = editor.show?.(error.state.next).slice(0, 300) || "not set";
        throw new Error(
          `Somebody else has changed this in the meantime. It is now: ${now}. Save again to apply your changes.`,
        );
      }
    },
  });
  const shared = { form, initial, node: subject.guest.node };
  const advanced = inputs.filter((input) => input.advanced);
  const wide = inputs.some((input) => input.type === "lines");
  return (
    <FormDialog title={editor.title} form={form} close={close} action={defaults ? "Add" : "Save"} wide={wide}>
      <Controls inputs={inputs.filter((input) => !input.advanced)} {...shared} />
      {advanced.length > 0 && (
        <Advanced>
          <Controls inputs={advanced} {...shared} />
        </Advanced>
      )}
      {editor.note && <p class="muted">{editor.note}</p>}
    </FormDialog>
  );
}

/** Opens an editor for a guest. */
export const openEditor = (subject: Subject, editor: Editor) =>
  openDialog((close) => <EditDialog subject={subject} editor={editor} close={close} />);
