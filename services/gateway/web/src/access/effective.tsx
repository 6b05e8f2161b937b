// Privileges in short form, and those that a user or token ends up with.
import "./access.css";

import type { PathPermissions } from "../../gen/quorate/access/v1/permission_pb.js";
import { type Column, Empty, Loaded, Table } from "../ui/index.js";
import { permissionApi, useAccess } from "./data.js";

/** Privileges by the first part of their names, such as `VM`. */
function byArea(privileges: string[]): [area: string, privileges: string[]][] {
  const areaOf = (privilege: string) => privilege.split(".")[0] ?? "";
  const sorted = [...privileges].sort();
  return [...new Set(sorted.map(areaOf))].map((area) => [
    area,
    sorted.filter((privilege) => areaOf(privilege) === area),
  ]);
}

/** A list of privileges that names each area once. */
export function Privileges({ privileges }: { privileges: string[] }) {
  if (privileges.length === 0) return <span class="muted">No privileges</span>;
  return (
    <span class="access-privileges">
      {byArea(privileges).map(([area, own]) => (
        <span key={area}>
          <strong>{area}</strong> {own.map((privilege) => privilege.slice(area.length + 1)).join(", ")}
        </span>
      ))}
    </span>
  );
}

const COLUMNS: Column<PathPermissions>[] = [
  { title: "Path", width: 170, cell: ({ path }) => <span class="mono">{path}</span> },
  { title: "Privileges", cell: ({ privileges }) => <Privileges privileges={Object.keys(privileges)} /> },
];

/** The privileges of a user or token, on each path where they differ from the inherited ones. */
export function EffectivePermissions({ subject }: { subject: string }) {
  const query = useAccess(
    (options) => permissionApi.getPermissions({ subject, omitInherited: true }, options),
    [subject],
  );
  const empty = (
    <Empty title="No permissions" icon="lock">
      No role has been granted to {subject}.
    </Empty>
  );
  return (
    <Loaded query={query}>
      {({ paths }) => (
        <Table
          label="Effective permissions"
          rows={paths}
          rowKey={({ path }) => path}
          columns={COLUMNS}
          wrap
          empty={empty}
        />
      )}
    </Loaded>
  );
}
