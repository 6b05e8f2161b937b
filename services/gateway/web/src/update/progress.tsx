// The steps of each node in a rolling update, and its log.
import "./update.css";

import { useLayoutEffect, useRef } from "preact/hooks";

import {
  type RollingUpdate,
  type RollingUpdateLogLine,
  type RollingUpdateNode,
  RollingUpdateState as State,
  UpdateStep as Step,
} from "../../gen/quorate/cluster/v1/update_pb.js";
import { type Column, NodeLink, Status, Table, type Tone } from "../ui/index.js";

/** The steps of a node, in order: their names, and what happens in them. */
const STEPS: [Step, string, string][] = [
  [Step.CHECK, "Check", "Checking"],
  [Step.DRAIN, "Drain", "Moving its guests away"],
  [Step.COMMAND, "Update", "Running its update command"],
  [Step.REBOOT, "Reboot", "Rebooting"],
  [Step.WAIT, "Rejoin", "Waiting until it is healthy"],
  [Step.RETURN, "Return guests", "Bringing its guests back"],
];

const currentStep = ({ step }: RollingUpdateNode) => STEPS.find(([own]) => own === step);

function standing(node: RollingUpdateNode, state: State): [Tone, string] {
  if (node.step === Step.DONE) return ["good", node.rebooted ? "Updated and rebooted" : "Updated"];
  if (node.step === Step.SKIPPED) return ["off", "Skipped"];
  const [, name, activity] = currentStep(node) ?? [];
  if (!activity) return ["off", "Waiting"];
  if (state === State.FAILED) return ["bad", `Failed at: ${name}`];
  if (state === State.PAUSED) return ["warn", `Paused before: ${name}`];
  return state === State.CANCELLED ? ["warn", `Cancelled at: ${name}`] : ["busy", activity];
}

function Steps({ node, tone }: { node: RollingUpdateNode; tone: Tone }) {
  if (node.step === Step.SKIPPED) return null;
  return (
    <ol class="update-steps">
      {STEPS.map(([step, name]) => {
        const isCurrent = step === node.step;
        const isPast = step < node.step;
        const isOmitted = isPast && step === Step.REBOOT && !node.rebooted;
        const isDone = isPast && !isOmitted;
        return (
          <li
            key={step}
            aria-current={isCurrent ? "step" : undefined}
            class={isCurrent || isDone ? undefined : "muted"}
          >
            <Status tone={isCurrent ? tone : isDone ? "good" : "off"}>{isOmitted ? "No reboot" : name}</Status>
          </li>
        );
      })}
    </ol>
  );
}

/** One row per node, in the order of the update. */
export function NodeProgress({ update: { nodes, state } }: { update: RollingUpdate }) {
  const columns: Column<RollingUpdateNode>[] = [
    { title: "Node", width: 120, cell: ({ name }) => <NodeLink name={name} /> },
    {
      title: "State",
      width: 240,
      cell(node) {
        const [tone, text] = standing(node, state);
        return <Status tone={tone}>{text}</Status>;
      },
    },
    { title: "Steps", optional: true, cell: (node) => <Steps node={node} tone={standing(node, state)[0]} /> },
  ];
  return <Table label="Progress of each node" rows={nodes} rowKey={({ name }) => name} columns={columns} wrap />;
}

/** The recent lines. The log scrolls along unless the user has scrolled up. */
export function UpdateLog({ lines }: { lines: RollingUpdateLogLine[] }) {
  const box = useRef<HTMLPreElement>(null);
  const atEnd = useRef(true);
  const text = lines
    .map(({ text, output, warning }) => `${output ? "    " : warning ? "WARN: " : ""}${text}`)
    .join("\n");
  useLayoutEffect(() => {
    if (atEnd.current) box.current?.scrollTo({ top: box.current.scrollHeight });
  }, [text]);
  const scrolled = () => {
    if (box.current) atEnd.current = box.current.scrollHeight - box.current.scrollTop - box.current.clientHeight < 24;
  };
  return (
    <pre
      ref={box}
      class="code update-log"
      role="log"
      aria-label="Log of the update"
      aria-live="off"
      {...{ tabIndex: 0 }}
      onScroll={scrolled}
    >
      {text || "No output yet."}
    </pre>
  );
}
