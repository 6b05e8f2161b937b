// The preferred nodes of a group or a node affinity rule, with their priorities.
import { nodes } from "../state/resources.js";
import { ChecksField, compareText, type FormState, TextField } from "../ui/index.js";
import { groupNodes } from "./settings.js";

/** The form values of a `nodes` setting. */
export type NodeValues = { nodes: string[] } & Record<`priority ${string}`, string>;

/** Reads a `nodes` setting into form values. */
export function nodeValues(text: string): NodeValues {
  const members = groupNodes(text);
  const values: NodeValues = { nodes: members.map(([name]) => name) };
  for (const [name, priority] of members) values[`priority ${name}`] = priority ? String(priority) : "";
  return values;
}

/** Prints form values as a `nodes` setting. */
export function printNodes(values: NodeValues): string {
  const priority = (node: string) => Math.trunc(Number(values[`priority ${node}`] ?? 0));
  return values.nodes.map((node) => (priority(node) ? `${node}:${priority(node)}` : node)).join(",");
}

/** A `nodes` setting for a table: `hp1 (2), hp2`. */
export const describeNodes = (text: string) =>
  groupNodes(text)
    .map(([node, priority]) => (priority ? `${node} (${priority})` : node))
    .join(", ");

/** The checkboxes, and a priority for each selected node. */
export function NodeFields<V extends NodeValues>({ form }: { form: FormState<V> }) {
  const chosen = form.values.nodes;
  const names = [...new Set([...nodes.value.map(({ name }) => name), ...chosen])].sort(compareText);
  return (
    <>
      <ChecksField form={form} name="nodes" label="Preferred nodes" options={names} />
      {chosen.length > 1 && (
        <div class="ha-priorities">
          {names
            .filter((name) => chosen.includes(name))
            .map((name) => (
              <TextField
                key={name}
                form={form}
                name={`priority ${name}` as const}
                label={`Priority of ${name}`}
                type="number"
                placeholder="0"
                min={0}
                max={4294967295}
              />
            ))}
          <p class="muted">The online node with the highest priority is preferred.</p>
        </div>
      )}
    </>
  );
}
