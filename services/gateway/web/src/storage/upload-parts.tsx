// The file picker and the progress bar of an upload.
import "./storage.css";

import { bytes, duration, Field, Icon, Meter } from "../ui/index.js";
import { EXTENSIONS, type Uploadable } from "./filenames.js";
import type { Transfer } from "./transfers.js";

/** The progress of an upload. */
export function TransferMeter({ transfer: { filename, sentBytes, totalBytes, started } }: { transfer: Transfer }) {
  const sent = sentBytes.value;
  const elapsed = Date.now() - started;
  const pace =
    sent > 0 && elapsed > 1000
      ? `, ${bytes((sent * 1000) / elapsed)}/s, ${duration(((totalBytes - sent) * elapsed) / sent)} left`
      : "";
  return (
    <Meter
      progress
      label={filename}
      value={sent / totalBytes}
      text={sent < totalBytes ? `${bytes(sent)} of ${bytes(totalBytes)}${pace}` : "Verifying…"}
    />
  );
}

/** A file input that also takes a dropped file: the transparent input covers the whole area. */
export function FilePicker(props: {
  content: Uploadable;
  file: File | undefined;
  error: string | undefined;
  pick: (file: File) => void;
}) {
  const { file, content } = props;
  const extensions = EXTENSIONS[content].map((extension) => `.${extension}`);
  const change = ({ files }: HTMLInputElement) => files?.[0] && props.pick(files[0]);
  return (
    <Field label="File" error={props.error}>
      {(attributes) => (
        <div class="storage-drop">
          <input
            {...attributes}
            type="file"
            name="file"
            // Some file choosers match only the last extension.
            accept={extensions.map((extension) => extension.replace(/^\.tar\./, ".")).join()}
            onChange={(event) => change(event.currentTarget)}
          />
          <Icon name={file ? "file" : "upload"} />
          <strong>{file?.name ?? "Choose a file, or drop it here"}</strong>
          <span class="muted">{file ? bytes(file.size) : extensions.join(", ")}</span>
        </div>
      )}
    </Field>
  );
}
