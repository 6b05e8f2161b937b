// The addresses that the nodes have now.
import { UsageService } from "../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../api/client.js";
import { onlineNodes } from "../state/resources.js";
import { useQuery } from "../ui/index.js";

async function addressesOf(node: string, signal: AbortSignal) {
  const { interfaces } = await client(UsageService, node).listNetworkInterfaces({}, { signal, timeoutMs: 10_000 });
  return [node, interfaces.flatMap(({ addresses }) => addresses)] as const;
}

/** The addresses in CIDR notation of each node that has responded. */
export function useAddresses(): Map<string, string[]> {
  const names = onlineNodes.value;
  const query = useQuery(
    (signal) => Promise.allSettled(names.map((name) => addressesOf(name, signal))),
    [names.join()],
  );
  return new Map(query.data?.flatMap((result) => (result.status === "fulfilled" ? [result.value] : [])));
}
