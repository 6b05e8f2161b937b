// Types pasted text into a console. It needs no agent in the guest.
import { useEffect, useState } from "preact/hooks";

import { CheckField, FormDialog, TextArea, useForm } from "../ui/index.js";
import type { Viewer } from "./viewer.js";

/** Characters for a display, which takes about 20 a second. */
const DISPLAY_MAX = 4000;

/** Asks for a text and types it. Closing the dialog stops the typing. The text may be a password, so it has no draft. */
export function TypeTextDialog({
  viewer,
  isDisplay,
  close,
}: {
  viewer: Viewer;
  isDisplay: boolean;
  close: () => void;
}) {
  const [stop] = useState(() => new AbortController());
  useEffect(
    () => () => {
      stop.abort();
      // After the dialog has returned the focus to its button.
      setTimeout(() => viewer.focus());
    },
    [],
  );
  const form = useForm({
    initial: { text: "", enter: false },
    validate: ({ text }) => ({
      text: text
        ? isDisplay && text.length > DISPLAY_MAX && `Enter at most ${DISPLAY_MAX} characters.`
        : "Enter or paste a text.",
    }),
    submit: async ({ text, enter }) => {
      await viewer.type(text, stop.signal);
      if (!enter || stop.signal.aborted) return;
      for (const key of viewer.shortcuts) if (key !== "-" && key.label === "Enter") key.press();
    },
  });
  const hint = isDisplay
    ? "It is typed key by key, as on a US keyboard. Closing this dialog stops the typing."
    : undefined;
  return (
    <FormDialog title="Type text" form={form} close={close} action="Type">
      <TextArea form={form} name="text" label="Text" rows={6} mono hint={hint} />
      <CheckField form={form} name="enter" label="Press Enter afterwards" />
    </FormDialog>
  );
}
