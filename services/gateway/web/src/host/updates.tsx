// The pending package updates of a node.
import { type PackageUpdate, SystemService } from "../../gen/quorate/system/v1/system_pb.js";
import { client } from "../api/client.js";
import { can } from "../state/permissions.js";
import { href } from "../state/router.js";
import { Badge, Card, type Column, count, Empty, Loaded, millis, Notice, Table, Time, useQuery } from "../ui/index.js";
import { Reload, whileOnline } from "./parts.js";

const WEEK = 7 * 86_400_000;

const COLUMNS: Column<PackageUpdate>[] = [
  {
    title: "Package",
    sort: (update) => update.package,
    cell: (update) => (
      <>
        {update.held && <Badge tone="warn">Held</Badge>} <strong>{update.package}</strong>
      </>
    ),
  },
  { title: "Installed", optional: true, cell: ({ oldVersion }) => oldVersion || "–" },
  { title: "Available", cell: ({ version }) => version },
  { title: "Origin", optional: true, width: 140, sort: ({ origin }) => origin, cell: ({ origin }) => origin || "–" },
  {
    title: "Description",
    optional: true,
    cell: ({ title }) => (
      <span class="muted" title={title}>
        {title}
      </span>
    ),
  },
];

function Updates({ node }: { node: string }) {
  const query = useQuery((signal) => client(SystemService, node).listPackageUpdates({}, { signal }), []);
  const data = query.error ? undefined : query.data;
  const fetched = millis(data?.listsTime);
  return (
    <div class="stack">
      {data && (
        <Notice tone={Date.now() - fetched > WEEK ? "warn" : "busy"}>
          Package lists last fetched: <Time ms={fetched} />. To see later updates, run <code>apt-get update</code> on{" "}
          {node}.{" "}
          {can("/", "Sys.Audit") && (
            <>
              A <a href={href.cluster("update")}>rolling update</a> installs them.
            </>
          )}
        </Notice>
      )}
      <Card
        title={data ? count(data.updates.length, "pending update") : "Pending updates"}
        flush
        actions={<Reload query={query} />}
      >
        <Loaded query={{ ...query, data }}>
          {({ updates }) => (
            <Table
              label="Pending updates"
              rows={updates}
              rowKey={(update) => `${update.package}:${update.architecture}`}
              columns={COLUMNS}
              sort="Package"
              empty={<Empty title="The package lists have no updates" icon="list" />}
            />
          )}
        </Loaded>
      </Card>
    </div>
  );
}

/** The view. */
export const NodeUpdates = whileOnline(Updates);
