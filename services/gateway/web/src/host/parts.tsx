// What the views of a node's host share.
import type { ComponentChildren } from "preact";

import { NodeResource_State as State } from "../../gen/quorate/usage/v1/usage_pb.js";
import type { NodeProps } from "../state/resources.js";
import { Button, Empty } from "../ui/index.js";

/** A tab that calls its node, unless that is offline. */
export const whileOnline =
  (View: (props: { node: string }) => ComponentChildren) =>
  ({ node }: NodeProps) =>
    node.state === State.OFFLINE ? (
      <Empty title={`${node.name} is offline`} icon="node" />
    ) : (
      <View key={node.name} node={node.name} />
    );

/** Reloads a query that is too expensive to poll. */
export const Reload = ({ query }: { query: { reload: () => unknown } }) => (
  <Button icon="refresh" onClick={query.reload}>
    Reload
  </Button>
);
