// Adds an ISO image, a cloud image or a container template to a storage, from this computer or from a URL.
import type { CallOptions } from "@connectrpc/connect";
import { useEffect, useRef, useState } from "preact/hooks";

import { ContentService } from "../../gen/quorate/guest/v1/storage_pb.js";
import { StorageResource_State as State } from "../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../api/client.js";
import { type ErrorTexts, errorText, isMissing, ReasonError } from "../api/errors.js";
import { rootHeaders } from "../api/root-password.js";
import { NO_PROOF, ROOT_ERRORS, ROOT_FIELDS, RootPassword } from "../login/root-password.js";
import { can } from "../state/permissions.js";
import { storages } from "../state/resources.js";
import { TaskLog } from "../tasks/log.js";
import { runTask } from "../tasks/start.js";
import {
  Advanced,
  Button,
  bytes,
  CheckField,
  Dialog,
  Field,
  FormDialog,
  Notice,
  Segmented,
  SelectField,
  TextField,
  toast,
  useForm,
} from "../ui/index.js";
import { downloadOf, nameProblem, parseChecksum, safeName, type Uploadable } from "./filenames.js";
import { type Destination, type Transfer, upload } from "./transfers.js";
import { FilePicker, TransferMeter } from "./upload-parts.js";

const NOUNS = { iso: "ISO image", import: "cloud image", vztmpl: "container template" };
const SOURCES = [
  { value: "file", label: "From this computer" },
  { value: "url", label: "From a URL" },
] as const;
const ERRORS: ErrorTexts = {
  ...ROOT_ERRORS,
  VOLUME_EXISTS: "A file of this name exists. Choose another name, or replace it under Advanced.",
  CHECKSUM_MISMATCH: "The data does not match the checksum, so it was discarded.",
};

interface Props {
  node: string;
  /** Without it, the user chooses among the node's storages. */
  storage?: string;
  content: Uploadable;
  source?: "file" | "url";
  /** Called when the file is stored, also if the dialog was closed before. */
  onDone?: (volumeId: string) => void;
  onClose: () => void;
}

/** The dialog. Closing it does not stop a transfer. */
export function UploadDialog({ node, storage, content, source = "file", onDone, onClose }: Props) {
  const targets = storages.value.filter(
    (one) =>
      one.node === node &&
      one.state === State.AVAILABLE &&
      one.content.includes(content) &&
      can(`/storage/${one.name}`, "Datastore.AllocateTemplate"),
  );
  const [file, setFile] = useState<File>();
  const [running, setRunning] = useState<Transfer | string>();
  const isOpen = useRef(true);
  useEffect(
    () => () => {
      isOpen.current = false;
    },
    [],
  );

  const needsRoot = content === "vztmpl";
  const send = async (destination: Destination, data: File, credentials: Record<string, string>) => {
    const transfer = upload(node, destination, data, credentials);
    setRunning(transfer);
    const isStored = await transfer.done.finally(() => setRunning(undefined));
    if (isStored) toast(`${destination.filename} was uploaded to ${destination.storage}.`);
    return isStored;
  };
  const download = async (
    destination: Destination,
    url: string,
    insecure: boolean,
    credentials: Record<string, string>,
  ) => {
    const request = { file: destination, url, insecure, compression: downloadOf(url, content)[1] };
    const start = (options: CallOptions) =>
      client(ContentService, node).downloadContent(request, {
        ...options,
        headers: [...new Headers(options.headers), ...Object.entries(credentials)],
        onHeader(headers) {
          options.onHeader?.(headers);
          setRunning(decodeURIComponent(headers.get("quorate-task-id") ?? ""));
        },
      });
    await runTask(`Download ${destination.filename}`, start).finally(() => setRunning(undefined));
    toast(`${destination.filename} was downloaded to ${destination.storage}.`);
    return true;
  };

  const form = useForm({
    initial: {
      source,
      storage: storage ?? (targets.find(({ shared }) => shared) ?? targets[0])?.name ?? "",
      file: "",
      url: "",
      filename: "",
      checksum: "",
      overwrite: false,
      verify: true,
      ...NO_PROOF,
    },
    validate(values) {
      const target = targets.find(({ name }) => name === values.storage);
      const free = Number(target ? target.totalBytes - target.usedBytes : 0n);
      const fileProblem = !file
        ? "Choose a file."
        : file.size === 0
          ? "The file is empty."
          : free > 0 &&
            file.size > free &&
            `The file has ${bytes(file.size)}, but ${values.storage} has only ${bytes(free)} free.`;
      return {
        file: values.source === "file" && fileProblem,
        url:
          values.source === "url" &&
          !/^https?:\/\/\S+$/i.test(values.url.trim()) &&
          "Enter a URL that starts with https:// or http://.",
        filename: values.filename && nameProblem(values.filename, content),
        checksum:
          values.checksum.trim() && !parseChecksum(values.checksum) && "Enter an MD5, SHA-1 or SHA-2 checksum in hex.",
      };
    },
    errors: ERRORS,
    fields: { ...ROOT_FIELDS, VOLUME_EXISTS: "filename", CHECKSUM_MISMATCH: "checksum", TRANSFER_FAILED: "url" },
    async submit({ storage, filename, overwrite, ...values }) {
      const { checksum = "", algorithm = "" } = parseChecksum(values.checksum) ?? {};
      const destination = { storage, content, filename, overwrite, checksum, checksumAlgorithm: algorithm };
      const volumeId = `${storage}:${content}/${filename}`;
      const credentials = needsRoot ? rootHeaders(values) : {};
      try {
        // A browser may send the whole file before it reads a rejection.
        const exists =
          !overwrite &&
          (await client(ContentService, node)
            .getContent({ volumeId })
            .catch((error: unknown) => (isMissing(error) ? undefined : Promise.reject(error))));
        if (exists) throw new ReasonError("", "VOLUME_EXISTS");
        const isStored = await (values.source === "file" && file
          ? send(destination, file, credentials)
          : download(destination, values.url.trim(), !values.verify, credentials));
        if (isStored) onDone?.(volumeId);
        return isStored;
      } catch (error) {
        if (!isOpen.current) toast(`${filename} was not stored. ${errorText(error, ERRORS)}`, "bad");
        throw error;
      }
    },
  });

  const isUrl = form.values.source === "url";
  const title = `${isUrl ? "Download" : "Upload"} ${NOUNS[content]}`;
  if (running) {
    const footer = (
      <>
        {typeof running !== "string" && <Button onClick={running.cancel}>Cancel upload</Button>}
        <Button kind="primary" onClick={onClose}>
          Continue in background
        </Button>
      </>
    );
    return (
      <Dialog title={title} close={onClose} footer={footer} wide={isUrl}>
        {typeof running === "string" ? <TaskLog upid={running} /> : <TransferMeter transfer={running} />}
        {!isUrl && <p class="muted">The upload continues while this browser tab stays open.</p>}
      </Dialog>
    );
  }

  const pick = (picked: File) => {
    setFile(picked);
    form.patch({ file: picked.name, filename: safeName(picked.name) });
  };
  const nameFor = (url: string) => safeName(downloadOf(url, content)[0]);
  // The name follows the URL until the user edits it.
  const setUrl = (url: string) =>
    form.patch(form.values.filename === nameFor(form.values.url) ? { url, filename: nameFor(url) } : { url });
  const options = targets.map(({ name, shared, totalBytes, usedBytes }) => ({
    value: name,
    label: `${name} (${bytes(totalBytes - usedBytes)} free${shared ? ", shared" : ""})`,
  }));
  return (
    <FormDialog
      title={title}
      form={form}
      close={onClose}
      action={isUrl ? "Download" : "Upload"}
      disabled={targets.length === 0}
    >
      {targets.length === 0 && (
        <Notice tone="warn">{`${node} has no available storage for ${NOUNS[content]}s to which you may upload. A storage's settings list the content that it takes.`}</Notice>
      )}
      {can(`/nodes/${node}`, "Sys.AccessNetwork") && (
        <Segmented
          label="Source"
          value={form.values.source}
          options={SOURCES}
          onChange={(value) => form.set("source", value)}
        />
      )}
      {isUrl ? (
        <Field
          label="URL"
          hint={needsRoot ? `${node} fetches it.` : `${node} fetches it, and unpacks .gz, .xz, .zst, .bz2 and .lzo.`}
          error={form.errors.url}
        >
          {(attributes) => (
            <input
              {...attributes}
              type="url"
              name="url"
              placeholder="https://"
              value={form.values.url}
              onInput={(event) => setUrl(event.currentTarget.value)}
            />
          )}
        </Field>
      ) : (
        <FilePicker content={content} file={file} error={form.errors.file} pick={pick} />
      )}
      {!storage && <SelectField form={form} name="storage" label="Storage" options={options} required />}
      <TextField form={form} name="filename" label="File name" required />
      <TextField
        form={form}
        name="checksum"
        label="Checksum"
        hint="Optional: MD5, SHA-1 or SHA-2. The file is stored only if it matches."
        mono
      />
      <Advanced>
        <CheckField form={form} name="overwrite" label="Replace a file of the same name" />
        {isUrl && <CheckField form={form} name="verify" label="Verify the server's TLS certificate" />}
      </Advanced>
      {needsRoot && <RootPassword form={form} why="A template may later run as root, in a privileged container." />}
    </FormDialog>
  );
}
