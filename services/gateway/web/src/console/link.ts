// Keeps a viewer connected to its console across migrations, restarts and lost connections.
import { Code } from "@connectrpc/connect";
import { signal } from "@preact/signals";

import { ConsoleTicketService } from "../../gen/quorate/access/v1/console_ticket_pb.js";
import { Console } from "../../gen/quorate/guest/v1/console_pb.js";
import { client } from "../api/client.js";
import { failure, ReasonError } from "../api/errors.js";
import type { Viewer } from "./viewer.js";

/** `retrying` continues by itself; `closed` waits for the user, and has no error if nothing failed. */
export type LinkState = { kind: "connecting" | "connected" } | { kind: "retrying" | "closed"; error?: unknown };

/** Milliseconds before each further attempt; the last one repeats. */
const DELAYS = [100, 500, 1000, 2000, 4000];
const CONNECT_TIMEOUT = 20_000;
/** A connection that ends sooner counts as a failed attempt. */
const STABLE = 3000;
/** The port of a console is this plus its number. */
const PORT_BASE = 5899;
const CLOSE_NORMAL = 1000;
/** The close code of a gRPC error is this plus its status code. */
const CLOSE_GRPC = 4000;
/** Retrying does not help against these. */
const FINAL = [Code.PermissionDenied, Code.InvalidArgument, Code.NotFound, Code.Unimplemented];

const lost = () => new ReasonError("The connection was lost.", "CONNECTION_LOST");

function errorOf({ code, reason: text }: CloseEvent): Error {
  if (code <= CLOSE_GRPC) return lost();
  const [reason = "", ...message] = text.split(": ");
  return new ReasonError(message.join(": "), reason, code - CLOSE_GRPC);
}

/** The connection of one viewer. */
export class Link {
  readonly state = signal<LinkState>({ kind: "connecting" });
  readonly #viewer: Viewer;
  readonly #vmid: number;
  readonly #console: Console;
  #release: (() => void) | undefined;
  #timer: ReturnType<typeof setTimeout> | undefined;
  #failures = 0;
  #isAvailable = false;

  constructor(viewer: Viewer, vmid: number, console: Console) {
    this.#viewer = viewer;
    this.#vmid = vmid;
    this.#console = console;
  }

  /** Attempts are made only while the guest runs. An open connection stays: the server ends it. */
  setAvailable(isAvailable: boolean): void {
    this.#isAvailable = isAvailable;
    if (isAvailable && !this.#release) this.connect();
  }

  /** Connects now, in place of any present connection. */
  connect(): void {
    this.#failures = 0;
    this.#end({ kind: "connecting" });
    if (this.#isAvailable) void this.#attempt();
  }

  /** Replaces a connection that may be dead without either side knowing. */
  refresh(): void {
    if (this.state.peek().kind !== "closed") this.connect();
  }

  /** Disconnects. */
  close(): void {
    this.#end({ kind: "closed" });
  }

  #end(state: LinkState): void {
    clearTimeout(this.#timer);
    this.#release?.();
    this.#release = undefined;
    this.state.value = state;
  }

  #failed(error: unknown): void {
    const { code, reason } = failure(error);
    if (error && (FINAL.includes(code) || reason === "CONSOLE_MISSING")) {
      this.#end({ kind: "closed", error });
      return;
    }
    this.#end({ kind: "retrying", error });
    const delay = DELAYS[Math.min(this.#failures++, DELAYS.length - 1)];
    this.#timer = setTimeout(() => this.#isAvailable && this.#attempt(), delay);
  }

  async #attempt(): Promise<void> {
    const [vmid, console] = [this.#vmid, this.#console];
    const stop = new AbortController();
    this.#release = () => stop.abort();
    this.#timer = setTimeout(() => this.#failed(lost()), CONNECT_TIMEOUT);
    try {
      const ticket = await client(ConsoleTicketService).createConsoleTicket({ vmid, console }, { signal: stop.signal });
      if (stop.signal.aborted) return;
      const guest = `${console === Console.CONTAINER ? "lxc" : "qemu"}/${vmid}`;
      const query = new URLSearchParams({ port: String(PORT_BASE + console), vncticket: ticket.ticket });
      const url = `wss://${location.host}/api2/json/nodes/localhost/${guest}/vncwebsocket?${query}`;
      const socket = new WebSocket(url, "binary");
      let since = Number.POSITIVE_INFINITY;
      const closed = (event: CloseEvent) => {
        const wasStable = performance.now() - since > STABLE;
        if (wasStable) this.#failures = 0;
        if (event.code !== CLOSE_NORMAL) this.#failed(errorOf(event));
        // A shell has exited. If it does so at once, the user needs to read why.
        else if (wasStable) this.#failed(undefined);
        else this.close();
      };
      socket.addEventListener("close", closed, { signal: stop.signal });
      const detach = this.#viewer.attach(socket, ticket, () => {
        clearTimeout(this.#timer);
        since = performance.now();
        this.state.value = { kind: "connected" };
      });
      this.#release = () => {
        stop.abort();
        detach();
        socket.close();
      };
    } catch (error) {
      if (!stop.signal.aborted) this.#failed(error);
    }
  }
}
