// Labelled form controls.
import type { ComponentChildren } from "preact";
import { useId } from "preact/hooks";

import { Icon } from "./icon.js";
import type { FormState } from "./use-form.js";

/** The attributes that connect a control to its label, hint and error. */
export interface ControlAttributes {
  id: string;
  "aria-invalid": true | undefined;
  "aria-describedby": string | undefined;
}

interface Labelled {
  label: string;
  hint?: ComponentChildren;
}

interface Bound<V> extends Labelled {
  form: FormState<V>;
  name: keyof V & string;
  required?: boolean;
  disabled?: boolean;
}

const set = <V,>({ form, name }: Bound<V>, value: unknown) => form.set(name, value as V[keyof V & string]);

function useNote(hint: ComponentChildren, error: string | undefined) {
  const id = useId();
  const noteId = error || hint ? `${id}-note` : undefined;
  const attributes: ControlAttributes = { id, "aria-invalid": error ? true : undefined, "aria-describedby": noteId };
  const note = noteId && (
    <div id={noteId} class={error ? "field-error" : "field-hint"} role={error ? "alert" : undefined}>
      {error || hint}
    </div>
  );
  return { attributes, note };
}

/** A label, a custom control, and its hint or error. */
export function Field({
  label,
  hint,
  error,
  children,
}: Labelled & { error?: string; children: (attributes: ControlAttributes) => ComponentChildren }) {
  const { attributes, note } = useNote(hint, error);
  return (
    <div class="field">
      <label for={attributes.id}>{label}</label>
      {children(attributes)}
      {note}
    </div>
  );
}

interface TextProps<V> extends Bound<V> {
  placeholder?: string;
  autoFocus?: boolean;
  mono?: boolean;
}

const textAttributes = <V,>(props: TextProps<V>) => ({
  name: props.name,
  value: String(props.form.values[props.name] ?? ""),
  class: props.mono ? "mono" : undefined,
  placeholder: props.placeholder,
  required: props.required,
  disabled: props.disabled,
  autofocus: props.autoFocus,
  spellcheck: false,
  autocapitalize: "off" as const,
  onInput: (event: Event) => set(props, (event.currentTarget as HTMLInputElement).value),
});

interface InputProps<V> extends TextProps<V> {
  type?: "text" | "password" | "number" | "date" | "time" | "datetime-local" | "email" | "url" | "search";
  unit?: string;
  min?: number | string;
  max?: number | string;
  step?: number | string;
  autoComplete?: string;
  suggestions?: readonly string[];
}

/** One line of text. The value is a string, also for numbers. */
export function TextField<V>(props: InputProps<V>) {
  const { type = "text", unit, min, max, step, suggestions } = props;
  return (
    <Field label={props.label} hint={props.hint} error={props.form.errors[props.name]}>
      {(attributes) => (
        <div class="input-group">
          <input
            {...attributes}
            {...textAttributes(props)}
            type={type as "text"}
            min={min}
            max={max}
            step={step}
            autocomplete={props.autoComplete ?? (type === "password" ? "new-password" : "off")}
            list={suggestions && `${attributes.id}-list`}
            aria-description={unit}
          />
          {unit && <span class="unit">{unit}</span>}
          {suggestions && (
            <datalist id={`${attributes.id}-list`}>
              {suggestions.map((value) => (
                <option key={value} value={value} />
              ))}
            </datalist>
          )}
        </div>
      )}
    </Field>
  );
}

/** Several lines of text. */
export function TextArea<V>(props: TextProps<V> & { rows?: number }) {
  return (
    <Field label={props.label} hint={props.hint} error={props.form.errors[props.name]}>
      {(attributes) => <textarea {...attributes} {...textAttributes(props)} rows={props.rows ?? 4} />}
    </Field>
  );
}

/** A choice: its value, or its value and label. */
export type Option = string | { value: string; label: string; disabled?: boolean };

const expand = (option: Option) =>
  typeof option === "string" ? { value: option, label: option, disabled: false } : option;

interface SelectProps<V> extends Bound<V> {
  options: readonly Option[];
  placeholder?: string;
  /** Why the value cannot be submitted. */
  problem?: string;
  /** Called when the user selects an option. */
  onChoose?: (value: string) => void;
}

/** One of several options. A value that is not among them is shown too, so that what is seen is what is submitted. */
export function SelectField<V>(props: SelectProps<V>) {
  const { form, name } = props;
  const value = String(form.values[name] ?? "");
  const options = props.options.map(expand);
  if (!options.some((option) => option.value === value)) {
    options.unshift({ value, label: value || (props.placeholder ?? (options.length ? "Select…" : "None available")) });
  }
  return (
    <Field label={props.label} hint={props.hint} error={props.problem ?? form.errors[name]}>
      {(attributes) => (
        <select
          {...attributes}
          ref={(select) => select?.setCustomValidity(props.problem ?? "")}
          name={name}
          value={value}
          required={props.required}
          disabled={props.disabled}
          onChange={({ currentTarget }) => {
            props.onChoose?.(currentTarget.value);
            set(props, currentTarget.value);
          }}
        >
          {options.map((option) => (
            <option key={option.value} value={option.value} disabled={option.disabled}>
              {option.label}
            </option>
          ))}
        </select>
      )}
    </Field>
  );
}

/** A checkbox. */
export function CheckField<V>(props: Bound<V>) {
  const { form, name } = props;
  const { attributes, note } = useNote(props.hint, form.errors[name]);
  return (
    <div class="field check-field">
      <label class="check">
        <input
          {...attributes}
          type="checkbox"
          name={name}
          checked={Boolean(form.values[name])}
          required={props.required}
          disabled={props.disabled}
          onChange={(event) => set(props, event.currentTarget.checked)}
        />
        {props.label}
      </label>
      {note}
    </div>
  );
}

/** Any number of options. The value is an array of strings. */
export function ChecksField<V>(props: Bound<V> & { options: readonly Option[] }) {
  const { form, name } = props;
  const { attributes, note } = useNote(props.hint, form.errors[name]);
  const chosen = form.values[name] as readonly string[];
  const toggle = (value: string) =>
    set(props, chosen.includes(value) ? chosen.filter((other) => other !== value) : [...chosen, value]);
  return (
    <fieldset class="field" disabled={props.disabled} aria-describedby={attributes["aria-describedby"]}>
      <legend>{props.label}</legend>
      <div class="checks">
        {props.options.map(expand).map(({ value, label, disabled }) => (
          <label key={value} class="check">
            <input
              type="checkbox"
              name={name}
              value={value}
              aria-invalid={attributes["aria-invalid"]}
              checked={chosen.includes(value)}
              disabled={disabled}
              onChange={() => toggle(value)}
            />
            {label}
          </label>
        ))}
        {props.options.length === 0 && <span class="muted">None available</span>}
      </div>
      {note}
    </fieldset>
  );
}

/** Fields side by side. */
export const FieldRow = ({ children }: { children: ComponentChildren }) => <div class="field-row">{children}</div>;

/** Related fields under a heading. */
export const FieldGroup = ({ title, children }: { title: string; children: ComponentChildren }) => (
  <fieldset class="field-group">
    <legend>{title}</legend>
    {children}
  </fieldset>
);

/** Fields that are rarely needed. They open when one of them is rejected. */
export const Advanced = ({ title = "Advanced", children }: { title?: string; children: ComponentChildren }) => (
  <details class="advanced">
    <summary>
      <Icon name="chevron-right" />
      {title}
    </summary>
    <div class="form">{children}</div>
  </details>
);
