// Typed gRPC-Web clients. Every call goes to the node that served the page, which forwards it if necessary.
import type { DescService } from "@bufbuild/protobuf";
import { type Client, Code, ConnectError, createClient, type Interceptor } from "@connectrpc/connect";
import { createGrpcWebTransport } from "@connectrpc/connect-web";

let onUnauthenticated = () => {};

/** Sets what happens when a call other than a login or a session check is rejected as unauthenticated. */
export function whenUnauthenticated(handler: () => void): void {
  onUnauthenticated = handler;
}

function interceptor(node: string): Interceptor {
  return (next) => async (request) => {
    if (node) request.header.set("quorate-node", node);
    try {
      return await next(request);
    } catch (error) {
      const checksSession = ["LogIn", "GetSession"].includes(request.method.name);
      if (!checksSession && ConnectError.from(error).code === Code.Unauthenticated) onUnauthenticated();
      throw error;
    }
  };
}

const clients = new Map<string, unknown>();

/** The client of a service, on `node` if one is given. */
export function client<S extends DescService>(service: S, node = ""): Client<S> {
  const key = `${service.typeName} ${node}`;
  if (!clients.has(key)) {
    const transport = createGrpcWebTransport({ baseUrl: location.origin, interceptors: [interceptor(node)] });
    clients.set(key, createClient(service, transport));
  }
  return clients.get(key) as Client<S>;
}
