// Uploads from this browser. They continue while the user navigates.
import { type Signal, signal } from "@preact/signals";

import { ReasonError } from "../api/errors.js";
import { renew } from "../state/session.js";

/** The file that an upload or a download creates. */
export interface Destination {
  storage: string;
  content: string;
  filename: string;
  overwrite: boolean;
  checksum: string;
  checksumAlgorithm: string;
}

/** A running upload. */
export interface Transfer extends Destination {
  node: string;
  totalBytes: number;
  sentBytes: Signal<number>;
  started: number;
  /** Resolves to whether the file was stored, or else the user cancelled. Rejects with any other failure. */
  done: Promise<boolean>;
  cancel(): void;
}

/** The running uploads. */
export const transfers = signal<Transfer[]>([]);

addEventListener("beforeunload", (event) => transfers.value.length > 0 && event.preventDefault());

function rejection(request: XMLHttpRequest): ReasonError {
  const { message, errors }: { message?: string; errors?: Record<string, string> } = request.response ?? {};
  // The last line of a message has the cause; lines before it are headlines for other clients.
  const text =
    Object.values(errors ?? {}).join("; ") ||
    message?.trim().split("\n").at(-1) ||
    `the upload failed with HTTP status ${request.status}`;
  const reason = request.getResponseHeader("quorate-reason") ?? "";
  // A wrong root password has the same status as an expired session.
  if (request.status !== 401 || reason === "LOGIN_REFUSED") return new ReasonError(text, reason);
  void renew();
  return new ReasonError(text, "UNAUTHENTICATED");
}

/** Starts an upload. It uses the REST API, as gRPC-Web has no client streams. */
export function upload(node: string, destination: Destination, file: File, headers: Record<string, string>): Transfer {
  const { storage, content, filename, overwrite, checksum, checksumAlgorithm } = destination;
  const body = new FormData();
  const fields = {
    content,
    size: String(file.size),
    overwrite: overwrite ? "1" : "0",
    checksum,
    "checksum-algorithm": checksumAlgorithm,
  };
  for (const [name, value] of Object.entries(fields)) if (value) body.append(name, value);
  body.append("filename", file, filename);

  const request = new XMLHttpRequest();
  const sentBytes = signal(0);
  const done = new Promise<boolean>((resolve, reject) => {
    request.onload = () => (request.status === 200 ? resolve(true) : reject(rejection(request)));
    request.onerror = () =>
      reject(new Error("The upload was interrupted: the connection was lost, or the file could not be read"));
    request.onabort = () => resolve(false);
  });
  const transfer: Transfer = {
    ...destination,
    node,
    totalBytes: file.size,
    sentBytes,
    started: Date.now(),
    done,
    cancel: () => request.abort(),
  };
  request.upload.onprogress = ({ loaded }) => (sentBytes.value = Math.min(loaded, file.size));
  request.onloadend = () => (transfers.value = transfers.value.filter((other) => other !== transfer));
  request.responseType = "json";
  request.open("POST", `/api2/json/nodes/${encodeURIComponent(node)}/storage/${encodeURIComponent(storage)}/upload`);
  for (const [name, value] of Object.entries(headers)) request.setRequestHeader(name, value);
  request.send(body);
  transfers.value = [...transfers.value, transfer];
  return transfer;
}
