import assert from "node:assert/strict";
import { test } from "node:test";
import { BinaryWriter, WireType } from "@bufbuild/protobuf/wire";
import { Code, ConnectError } from "@connectrpc/connect";

import { errorText, failure, isSilent, ReasonError, sentence } from "./errors.js";

function info(reason: string, metadata: Record<string, string> = {}): Uint8Array {
  const writer = new BinaryWriter().tag(1, WireType.LengthDelimited).string(reason);
  for (const [key, value] of Object.entries(metadata)) {
    writer.tag(3, WireType.LengthDelimited).fork();
    writer.tag(1, WireType.LengthDelimited).string(key).tag(2, WireType.LengthDelimited).string(value).join();
  }
  return writer.finish();
}

function rejection(value: Uint8Array, code = Code.PermissionDenied): ConnectError {
  const error = new ConnectError("not allowed", code);
  error.details.push({ type: "google.rpc.ErrorInfo", value });
  return error;
}

test("the reason chooses the text, and the caller's text wins", () => {
  const error = rejection(info("PERMISSION_DENIED", { path: "/vms/100", privilege: "VM.Audit" }));
  assert.equal(errorText(error), "You need the privilege VM.Audit on /vms/100.");
  assert.equal(errorText(error, { PERMISSION_DENIED: "No." }), "No.");
  assert.equal(errorText(rejection(info("FROM_A_LATER_RELEASE"))), "Not allowed.");
});

test("a truncated detail leaves the message", () => {
  const whole = info("PERMISSION_DENIED", { path: "/" });
  for (let length = 0; length < whole.length; length++) {
    assert.equal(failure(rejection(whole.slice(0, length))).message, "not allowed");
  }
});

test("every remedy is kept", () => {
  for (const message of [
    "scsi0: qcow2 images cannot be replicated; move the disk with --format raw",
    "net0: no such bridge; run 'qm set 1'; choose another",
    "hp2: it is offline; start it, or run 'pvecm expected 1'",
  ]) {
    assert.equal(sentence(message), `${message}.`);
  }
  assert.equal(sentence("guest 1 is running; add --online"), "Guest 1 is running; add --online.");
});

test("a rejection for lack of quorum keeps the nodes that it names", () => {
  const message = "the latest changes may exist only on hp2; start it, or run 'pvecm expected 1'";
  assert.equal(errorText(new ReasonError(message, "NOT_QUORATE")), sentence(message));
});

test("only a missing answer counts as silence", () => {
  assert.ok(isSilent(ConnectError.from(new TypeError("Failed to fetch"))));
  assert.ok(!isSilent(rejection(info("DAEMON_UNAVAILABLE"), Code.Unavailable)));
  assert.ok(!isSilent(new Error("Cannot fetch this URL.")));
});
