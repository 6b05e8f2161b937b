// The firewall of the cluster, a node or a guest.
import { GuestService } from "../../gen/quorate/guest/v1/guest_pb.js";
import { client } from "../api/client.js";
import { isOn, parseProperties } from "../api/properties.js";
import { can, canGuest } from "../state/permissions.js";
import { type GuestProps, type NodeProps, guestFile, onlineNodes } from "../state/resources.js";
import { href, route } from "../state/router.js";
import { Button, Card, Empty, Loaded, Notice, Tabs, useQuery } from "../ui/index.js";
import { type Edit, RULES, SectionKind, getOption } from "./file.js";
import "./firewall.css";
import { Aliases, NamedSections } from "./names.js";
import { Options } from "./options.js";
import { AddButton } from "./parts.js";
import { RuleTable, editRule } from "./rules.js";
import { NodeFaults, Switch } from "./status.js";
import { CLUSTER_FILE, type Firewall, readFile, saveEdits } from "./store.js";

const TABS = { rules: "Rules", options: "Options", aliases: "Aliases", ipsets: "IP sets", groups: "Security groups" };
const TABS_OF: Record<Firewall["kind"], (keyof typeof TABS)[]> = {
  cluster: ["rules", "options", "aliases", "ipsets", "groups"],
  node: ["rules", "options"],
  guest: ["rules", "options", "aliases", "ipsets"],
};
/** The sections whose entries a tab lists. */
const TABLES = {
  rules: SectionKind.RULES,
  options: undefined,
  aliases: SectionKind.ALIASES,
  ipsets: SectionKind.IP_SET,
  groups: SectionKind.GROUP,
};

function Rules({ firewall }: { firewall: Firewall }) {
  const { policies } = firewall;
  const policy = (key: string, fallback: string) => policies && (getOption(policies, key) ?? fallback).toUpperCase();
  return (
    <>
      <Card
        title="Rules"
        flush
        actions={
          <AddButton firewall={firewall} primary open={() => editRule(firewall, RULES)}>
            Add rule
          </AddButton>
        }
      >
        <RuleTable
          firewall={firewall}
          section={RULES}
          label="Rules"
          empty={
            <Empty title="No rules" icon="shield">
              Add a rule for each service that should be reachable, such as SSH or Web.
            </Empty>
          }
        />
      </Card>
      <p class="muted">
        The first rule that matches decides. Established connections always pass.
        {policies &&
          ` Without a match, the policy is ${policy("policy_in", "DROP")} for incoming and ${policy("policy_out", "ACCEPT")} for outgoing traffic.`}
      </p>
    </>
  );
}

/** The findings that the table on the current tab does not show. */
function OtherProblems({
  firewall: {
    file: { sections, problems },
    mayEdit,
  },
  path,
  shown,
}: {
  firewall: Firewall;
  path: string;
  shown: SectionKind | undefined;
}) {
  const inTable = new Set(
    sections.filter(({ kind }) => kind === shown).flatMap(({ entries }) => entries.map(({ line }) => line)),
  );
  const others = problems.filter(({ line }) => !inTable.has(line));
  const hasErrors = problems.some(({ warning }) => !warning);
  if (!hasErrors && !others.length) return null;
  return (
    <Notice
      tone={hasErrors ? "bad" : "warn"}
      title={hasErrors ? "The firewall rejects some lines." : "Warnings:"}
      actions={
        mayEdit &&
        can("/", "Sys.Audit") && <Button href={href.cluster("files", ...path.split("/"))}>Open the file</Button>
      }
    >
      {hasErrors &&
        "Until they are corrected, changes may have no effect: the last valid rules stay active. Without such rules, the lines are skipped."}
      {others.map(({ line, text }) => (
        <div key={`${line} ${text}`}>
          {line > 0 && `Line ${line}: `}
          {text}
        </div>
      ))}
    </Notice>
  );
}

interface ViewProps {
  kind: Firewall["kind"];
  path: string;
  /** The guest whose file it is. */
  guest?: GuestProps["guest"];
  mayEdit: boolean;
  /** The nodes that apply the file. */
  nodes: string[];
  nics?: { name: string; isFiltered: boolean }[];
}

function View({ kind, path, guest, mayEdit, nodes, nics = [] }: ViewProps) {
  const load = async (signal: AbortSignal) => {
    const [own, cluster] = await Promise.all([
      readFile(path, signal),
      kind === "node" && can("/", "Sys.Audit") ? readFile(CLUSTER_FILE, signal) : undefined,
    ]);
    return { file: own, policies: kind === "node" ? cluster : own };
  };
  const query = useQuery(load, [path], { watch: [path, CLUSTER_FILE] });
  const save = (...edits: Edit[]) => saveEdits(path, edits, guest).finally(query.reload);
  const tab = TABS_OF[kind].find((tab) => tab === route.value.rest[0]) ?? "rules";
  return (
    <Loaded query={query}>
      {(data) => {
        const firewall: Firewall = {
          ...data,
          kind,
          mayEdit,
          save,
          read: () => readFile(path),
          nics: nics.map(({ name }) => name),
        };
        return (
          <div class="stack">
            <Switch
              firewall={firewall}
              unfiltered={nics.filter(({ isFiltered }) => !isFiltered).map(({ name }) => name)}
            />
            {data.file.clusterEnabled && (
              <NodeFaults nodes={nodes.filter((node) => onlineNodes.value.includes(node))} />
            )}
            <OtherProblems path={path} firewall={firewall} shown={TABLES[tab]} />
            <Tabs
              label="Firewall"
              tabs={TABS_OF[kind].map((name) => ({ label: TABS[name], href: href.sub(name), current: name === tab }))}
            />
            {tab === "rules" && <Rules firewall={firewall} />}
            {tab === "options" && <Options firewall={firewall} />}
            {tab === "aliases" && <Aliases firewall={firewall} />}
            {tab === "ipsets" && <NamedSections firewall={firewall} kind={SectionKind.IP_SET} />}
            {tab === "groups" && <NamedSections firewall={firewall} kind={SectionKind.GROUP} />}
          </div>
        );
      }}
    </Loaded>
  );
}

/** The firewall of a guest. */
export function GuestFirewall({ guest }: GuestProps) {
  const isOnline = onlineNodes.value.includes(guest.node);
  const load = async (signal: AbortSignal) => {
    const entries = isOnline
      ? (await client(GuestService).getConfig({ vmid: guest.vmid, current: true }, { signal })).entries
      : [];
    return entries
      .filter(({ key }) => /^net\d+$/.test(key))
      .map(({ key, value }) => ({ name: key, isFiltered: isOn(parseProperties(value, "model").get("firewall")) }));
  };
  const nics = useQuery(load, [guest.vmid, guest.node, isOnline], { watch: guestFile(guest) });
  return (
    <Loaded query={nics}>
      {(nics) => (
        <View
          kind="guest"
          guest={guest}
          path={`firewall/${guest.vmid}.fw`}
          mayEdit={canGuest(guest, "VM.Config.Network")}
          nodes={[guest.node]}
          nics={nics}
        />
      )}
    </Loaded>
  );
}

/** The firewall of a node. */
export function NodeFirewall({ node: { name } }: NodeProps) {
  return (
    <View kind="node" path={`nodes/${name}/host.fw`} mayEdit={can(`/nodes/${name}`, "Sys.Modify")} nodes={[name]} />
  );
}

/** The firewall of the cluster. */
export function ClusterFirewall() {
  return <View kind="cluster" path={CLUSTER_FILE} mayEdit={can("/", "Sys.Modify")} nodes={onlineNodes.value} />;
}
