// The way to the cluster: gRPC-Web to the node that served this page, which passes on what is for another one.
import { Code, ConnectError, createClient } from "@connectrpc/connect";
import { createGrpcWebTransport } from "@connectrpc/connect-web";

import { ConfigService } from "../gen/quorate/config/v1/config_pb.js";
import { HistoryService } from "../gen/quorate/config/v1/history_pb.js";
import { StatusService } from "../gen/quorate/config/v1/status_pb.js";
import { AccessService } from "../gen/quorate/gateway/v1/access_pb.js";
import { DiagnosticsService } from "../gen/quorate/gateway/v1/diagnostics_pb.js";
import { ClusterService } from "../gen/quorate/gateway/v1/gateway_pb.js";
import { GuestService } from "../gen/quorate/guest/v1/guest_pb.js";
import { MembershipService } from "../gen/quorate/membership/v1/membership_pb.js";
import { MigrationService } from "../gen/quorate/migration/v1/migration_pb.js";
import { QuorumService } from "../gen/quorate/quorum/v1/quorum_pb.js";

const transport = createGrpcWebTransport({ baseUrl: location.origin });

export const access = createClient(AccessService, transport);
export const cluster = createClient(ClusterService, transport);
export const config = createClient(ConfigService, transport);
export const diagnostics = createClient(DiagnosticsService, transport);
export const guests = createClient(GuestService, transport);
export const history = createClient(HistoryService, transport);
export const membership = createClient(MembershipService, transport);
export const migrations = createClient(MigrationService, transport);
export const quorum = createClient(QuorumService, transport);
export const status = createClient(StatusService, transport);

/** Milliseconds after which a question that only reads is given up. */
export const READ = 10_000;

/** Options of a call for another node of the cluster. */
export function at(node: string): { headers: HeadersInit } {
  return { headers: { "quorate-node": node } };
}

/** What went wrong, in the words of the node that said so. */
export function said(error: unknown): string {
  const { code, rawMessage } = ConnectError.from(error);
  if (code === Code.Unknown && /fetch|network/i.test(rawMessage)) return "the node is not responding";
  return rawMessage;
}

/** Whether the password was right, but a TOTP code or recovery key is missing. */
export function needsSecondFactor(error: unknown): boolean {
  const { details } = ConnectError.from(error);
  return details.some(({ value }) => value instanceof Uint8Array && new TextDecoder().decode(value).includes("SECOND_FACTOR_REQUIRED"));
}

/** Whether the session has ended, or there never was one. */
export function isLoggedOut(error: unknown): boolean {
  return ConnectError.from(error).code === Code.Unauthenticated;
}

/** Whether somebody else was faster: what was to be changed is not any more as it was read. */
export function isStale(error: unknown): boolean {
  return ConnectError.from(error).code === Code.Aborted;
}

/** Whether there is no such thing. */
export function isMissing(error: unknown): boolean {
  return ConnectError.from(error).code === Code.NotFound;
}

/** Whether nothing came back from the node at all: what a daemon or gateway refuses has details. */
export function isSilent(error: unknown): boolean {
  const { code, details } = ConnectError.from(error);
  return details.length === 0 && [Code.Unknown, Code.DeadlineExceeded, Code.Unavailable].includes(code);
}
