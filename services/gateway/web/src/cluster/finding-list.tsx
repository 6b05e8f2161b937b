// Findings with their severity, object, age and remedy.
import { Severity } from "../../gen/quorate/gateway/v1/diagnostics_pb.js";
import { Badge, count, millis, NodeLink, Status, Time, type Tone } from "../ui/index.js";
import type { Finding, groupFindings } from "./findings.js";
import { MuteButton } from "./mutes.js";

const SEVERITIES: Partial<Record<Severity, [Tone, string]>> = {
  [Severity.INFO]: ["off", "Info"],
  [Severity.WARNING]: ["warn", "Warning"],
};

interface Options {
  /** Only the text and the remedy of each group's first finding. */
  brief?: boolean;
  /** Called after muting. */
  changed: () => unknown;
}

const keyOf = ({ id, node, reported }: Finding) => `${id} ${node} ${reported?.object}`;

function Entry({ finding, brief, changed }: Options & { finding: Finding }) {
  const { node, reason, wayOut, reported } = finding;
  const [tone, severity] = SEVERITIES[finding.severity] ?? ["bad", "Error"];
  return (
    <div class="row">
      <div class="spacer">
        <Status tone={reported?.mute ? "off" : tone}>
          <span>
            {node && (
              <strong>
                <NodeLink name={node} />:{" "}
              </strong>
            )}
            {reason}
          </span>
        </Status>
        <p class="muted">{wayOut}</p>
        {!brief && (
          <p class="row muted">
            <Badge tone={tone}>{severity}</Badge>
            {reported && <code>{reported.id}</code>}
            {reported?.object && <code>{reported.object}</code>}
            {reported?.since && (
              <span>
                since <Time ms={millis(reported.since)} />
              </span>
            )}
          </p>
        )}
      </div>
      {!brief && reported && !reported.mute && <MuteButton finding={reported} changed={changed} />}
    </div>
  );
}

/** One item for each group. */
export function FindingList({ groups, ...options }: Options & { groups: ReturnType<typeof groupFindings> }) {
  return (
    <ul class="cluster-findings">
      {groups.map(([first, ...similar]) => (
        <li key={keyOf(first)}>
          <Entry finding={first} {...options} />
          {similar.length > 0 &&
            (options.brief ? (
              <p class="muted">And {count(similar.length, "similar finding")}.</p>
            ) : (
              <details open={similar.length < 4}>
                <summary>{count(similar.length, "similar finding")}</summary>
                {similar.map((finding) => (
                  <Entry key={keyOf(finding)} finding={finding} {...options} />
                ))}
              </details>
            ))}
        </li>
      ))}
    </ul>
  );
}
