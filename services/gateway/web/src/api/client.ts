// Typed gRPC-Web clients. Every call goes to the node that served the page, which forwards it if necessary.
import type { DescService } from "@bufbuild/protobuf";
import { type Client, Code, ConnectError, createClient, type Interceptor } from "@connectrpc/connect";
import { createGrpcWebTransport } from "@connectrpc/connect-web";

let onUnauthenticated = () => {};

/** Sets what happens when a call other than a login or a session check is rejected as unauthenticated. */
export function whenUnauthenticated(handler: () => void): void {
  onUnauthenticated = handler;
}

/** A guest as the user saw it. One that is being created has no incarnation yet. */
export interface SeenGuest {
  vmid: number;
  incarnation?: bigint;
}

function interceptor(node: string, guest?: SeenGuest): Interceptor {
  return (next) => async (request) => {
    if (node) request.header.set("quorate-node", node);
    if (guest?.incarnation !== undefined) request.header.set("quorate-guest", `${guest.vmid}/${guest.incarnation}`);
    try {
      return await next(request);
    } catch (error) {
      const checksSession = ["LogIn", "GetSession"].includes(request.method.name);
      if (!checksSession && ConnectError.from(error).code === Code.Unauthenticated) onUnauthenticated();
      throw error;
    }
  };
}

/** The client for changes of `guest`. Its calls fail with `GUEST_REPLACED` instead of reaching a later guest. */
export function guestClient<S extends DescService>(service: S, guest: SeenGuest | undefined, node = ""): Client<S> {
  const transport = createGrpcWebTransport({ baseUrl: location.origin, interceptors: [interceptor(node, guest)] });
  return createClient(service, transport);
}

const clients = new Map<string, unknown>();

/** The client of a service, on `node` if one is given. */
export function client<S extends DescService>(service: S, node = ""): Client<S> {
  const key = `${service.typeName} ${node}`;
  if (!clients.has(key)) clients.set(key, guestClient(service, undefined, node));
  return clients.get(key) as Client<S>;
}
