// Decodes failed calls, and words them for the UI.
import { BinaryReader, WireType } from "@bufbuild/protobuf/wire";
import { Code, ConnectError } from "@connectrpc/connect";

/** A failed call, with the fields of its `google.rpc.ErrorInfo`. */
export interface Failure {
  code: Code;
  reason: string;
  metadata: Record<string, string>;
  message: string;
}

/** Texts that replace the server's message, by reason. */
export type ErrorTexts = Record<string, string | ((failure: Failure) => string)>;

/** A failure that did not arrive as a gRPC status, such as that of a task or an upload. */
export class ReasonError extends Error {
  readonly reason: string;
  readonly code: Code;

  constructor(message: string, reason: string, code: Code = Code.Unknown) {
    super(message);
    this.reason = reason;
    this.code = code;
  }
}

/** The length-delimited fields of a protobuf message. */
function* fields(message: Uint8Array): Generator<[number, Uint8Array]> {
  const reader = new BinaryReader(message);
  while (reader.pos < reader.len) {
    const [field, type] = reader.tag();
    if (type === WireType.LengthDelimited) yield [field, reader.bytes()];
    else reader.skip(type);
  }
}

const text = (bytes: Uint8Array | undefined) => new TextDecoder().decode(bytes);

/** Decodes anything that was thrown. */
export function failure(error: unknown): Failure {
  if (error instanceof ReasonError)
    return { code: error.code, reason: error.reason, metadata: {}, message: error.message };
  const { code, rawMessage, details } = ConnectError.from(error);
  const result: Failure = { code, reason: "", metadata: {}, message: rawMessage };
  for (const detail of details) {
    if (!("type" in detail) || detail.type !== "google.rpc.ErrorInfo") continue;
    try {
      for (const [field, value] of fields(detail.value)) {
        if (field === 1) result.reason = text(value);
        if (field !== 3) continue;
        const entry = new Map(fields(value));
        result.metadata[text(entry.get(1))] = text(entry.get(2));
      }
    } catch {
      // A truncated detail still leaves the code and the message.
    }
  }
  return result;
}

/** The reason code of a failure; empty if it has none. */
export const reasonOf = (error: unknown): string => failure(error).reason;

/** Whether the object does not exist. */
export const isMissing = (error: unknown): boolean => failure(error).code === Code.NotFound;

/** Whether the object changed since it was read. */
export const isStale = (error: unknown): boolean => failure(error).code === Code.Aborted;

/** Whether the node sent no answer at all. Every rejection by a gateway or daemon has a reason. */
export function isSilent(error: unknown): boolean {
  const { code, reason, message } = failure(error);
  if (reason) return false;
  if (code === Code.DeadlineExceeded || code === Code.Unavailable) return true;
  const isTransport = error instanceof ConnectError || error instanceof TypeError;
  return isTransport && /fetch|network ?error|load failed|input stream|missing trailer|premature/i.test(message);
}

/** Whether a failed call may still have taken effect. */
export const isUncertain = (error: unknown): boolean =>
  isSilent(error) ||
  reasonOf(error) === "OUTCOME_UNKNOWN" ||
  [Code.Unavailable, Code.DeadlineExceeded, Code.Canceled].includes(failure(error).code) ||
  (error instanceof ConnectError && !reasonOf(error) && [Code.Unknown, Code.Internal].includes(error.code));

const OUTDATED = "The node runs an older release, which cannot do this. Upgrade it first.";

const CHANGED = "Somebody else changed this in the meantime. Review the current state, then retry.";

const TEXTS: ErrorTexts = {
  UNKNOWN_METHOD: OUTDATED,
  UNIMPLEMENTED: OUTDATED,
  OUTCOME_UNKNOWN: "The cluster did not confirm the change. Check whether it took effect before you retry.",
  UNAUTHENTICATED: "Your session had ended. Retry after you have logged in.",
  VERSION_MISMATCH: CHANGED,
  DIGEST_MISMATCH: CHANGED,
  GUEST_ELSEWHERE: "The guest has just moved to another node. Retry.",
  PERMISSION_DENIED: ({ metadata: { privilege, path }, message }) =>
    privilege && path ? `You need the privilege ${privilege} on ${path}.` : sentence(message),
};

/** A server message as a sentence. It stays whole, since even a remedy for the command line shows the way out. */
export function sentence(message: string): string {
  const text = message.trim();
  // A leading name or key, such as `net0:`, keeps its case.
  const capitalized = /^[a-z]+ /.test(text) ? text.charAt(0).toUpperCase() + text.slice(1) : text;
  return /[.!?]$/.test(capitalized) ? capitalized : `${capitalized || "The request failed"}.`;
}

/** What to tell the user about a failure. */
export function errorText(error: unknown, texts?: ErrorTexts): string {
  if (isSilent(error)) return "The node is not responding. Check the connection, then retry.";
  const decoded = failure(error);
  const wording = texts?.[decoded.reason] ?? TEXTS[decoded.reason];
  return typeof wording === "function" ? wording(decoded) : (wording ?? sentence(decoded.message));
}
