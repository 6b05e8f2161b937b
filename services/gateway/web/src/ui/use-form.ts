// The state of a form: its values, their errors, and a draft that survives a reload.
import { useRef, useState } from "preact/hooks";

import { type ErrorTexts, errorText, type Failure, failure } from "../api/errors.js";

/** Thrown by `submit` to show an error beside a field. */
export class FieldError extends Error {
  readonly field: string;

  constructor(field: string, message: string) {
    super(message);
    this.field = field;
  }
}

type Name<V> = keyof V & string;

/** How a form behaves. */
export interface FormOptions<V> {
  initial: V;
  /** A key under which the values survive a reload of the page. */
  draft?: string;
  validate?: (values: V) => Partial<Record<keyof V, string | false | undefined | null>>;
  /** Returning `false` keeps a dialog open. */
  submit: (values: V) => unknown;
  errors?: ErrorTexts;
  /** The field that a failure is about, by reason. */
  fields?: Record<string, Name<NoInfer<V>>> | ((failure: Failure) => string | undefined);
}

/** A form's state at one render, and the functions that change it. */
export interface FormState<V> {
  values: V;
  errors: Partial<Record<keyof V, string>>;
  /** A failure that belongs to no visible field. */
  error: string;
  busy: boolean;
  dirty: boolean;
  set<K extends keyof V>(name: K, value: V[K]): void;
  patch(changes: Partial<V>): void;
  /** Returns to the initial values, or to new ones, and drops the draft. */
  reset(values?: V): void;
  /** Validates and submits; resolves to whether that succeeded. */
  submit(element?: HTMLFormElement): Promise<boolean>;
}

const SECRET = /pass|secret|token|code|keyring/i;

function saveDraft(key: string | undefined, values?: object): void {
  if (!key) return;
  try {
    if (!values) sessionStorage.removeItem(`draft:${key}`);
    else
      sessionStorage.setItem(
        `draft:${key}`,
        JSON.stringify(Object.fromEntries(Object.entries(values).filter(([name]) => !SECRET.test(name)))),
      );
  } catch {
    // If the storage is full, the values still live as long as the page.
  }
}

const loadDraft = (key: string | undefined): object =>
  JSON.parse((key && sessionStorage.getItem(`draft:${key}`)) || "{}");

/** What the browser finds wrong with the controls' `required`, `min`, `max` and `type`. */
function constraintErrors(element?: HTMLFormElement): Record<string, string> {
  const errors: Record<string, string> = {};
  for (const control of element?.querySelectorAll<HTMLInputElement>("[name]:invalid") ?? []) {
    const isMissing = control.validity.valueMissing && !control.validity.badInput;
    errors[control.name] = isMissing ? "This field is required." : control.validationMessage;
  }
  return errors;
}

/** Holds a form's values. A failed submission keeps all of them. */
export function useForm<V extends object>(options: FormOptions<V>): FormState<V> {
  const latest = useRef(options);
  latest.current = options;
  const [, render] = useState({});
  const [state] = useState(() => ({
    base: options.initial,
    values: { ...options.initial, ...loadDraft(options.draft) } as V,
    errors: {} as FormState<V>["errors"],
    error: "",
    busy: false,
  }));
  const update = (changes: Partial<typeof state>) => {
    Object.assign(state, changes);
    render({});
  };

  const patch = (changes: Partial<V>) => {
    const errors = { ...state.errors };
    for (const name of Object.keys(changes)) delete errors[name as keyof V];
    update({ values: { ...state.values, ...changes }, errors });
    saveDraft(latest.current.draft, state.values);
  };

  /** Shows errors beside their fields. Those of fields that are not on the page appear below the form. */
  const reject = (errors: Record<string, string>, element?: HTMLFormElement) => {
    const homeless = Object.keys(errors).filter(
      (name) => element && !element.querySelector(`[name="${CSS.escape(name)}"]`),
    );
    update({
      busy: false,
      errors: errors as FormState<V>["errors"],
      error: homeless.map((name) => errors[name]).join(" "),
    });
    setTimeout(() => {
      const invalid = element?.querySelector<HTMLElement>("[aria-invalid=true]");
      invalid?.closest("details")?.setAttribute("open", "");
      invalid?.focus();
    });
    return false;
  };

  const submit = async (element?: HTMLFormElement) => {
    if (state.busy) return false;
    const { validate, fields, errors: texts, draft } = latest.current;
    const { values } = state;
    try {
      const found = constraintErrors(element);
      for (const [name, text] of Object.entries(validate?.(values) ?? {})) if (text) found[name] = String(text);
      if (Object.keys(found).length > 0) return reject(found, element);
      update({ busy: true, errors: {}, error: "" });
      const succeeded = (await latest.current.submit(values)) !== false;
      if (succeeded) saveDraft(draft);
      // `submit` may have reset the form.
      update({ busy: false, base: succeeded && state.values === values ? values : state.base });
      return succeeded;
    } catch (error) {
      if (error instanceof FieldError) return reject({ [error.field]: error.message }, element);
      const decoded = failure(error);
      const field = typeof fields === "function" ? fields(decoded) : fields?.[decoded.reason];
      if (field) return reject({ [field]: errorText(error, texts) }, element);
      update({ busy: false, error: errorText(error, texts) });
      return false;
    }
  };

  const { base, ...visible } = state;
  return {
    ...visible,
    dirty: (Object.keys(state.values) as (keyof V)[]).some((name) => String(state.values[name]) !== String(base[name])),
    set: (name, value) => patch({ [name]: value } as unknown as Partial<V>),
    patch,
    reset(values = latest.current.initial) {
      saveDraft(latest.current.draft);
      update({ base: values, values, errors: {}, error: "" });
    },
    submit,
  };
}
