// One node: its problems, details, live I/O, disks, the volumes that it serves, its replicas and its events.
import { nodeActions } from "../actions/node";
import { nodeOf, useReport } from "../api/status";
import { useObjects } from "../api/store";
import type { Node, Replica, Volume } from "../api/types";
import { ActionButton } from "../components/actions";
import { type Column, DataTable, statusColumn } from "../components/DataTable";
import { Findings } from "../components/Findings";
import { LiveSection } from "../components/LiveSection";
import { EventTable } from "../components/tables";
import { Facts, Notice, Page, PageLink, Section, Status } from "../components/widgets";
import { bytes, parseSize } from "../model/format";
import { capacity, disksOf, isTrue, nameOf, obstacle, reasonOf, spaceDetails } from "../model/objects";
import { replicaState } from "../model/volume";
import { DiskTable } from "./Nodes";
import { VOLUME_COLUMNS } from "./Volumes";

const PAGE_SIZE = 10;

function facts(node: Node) {
  const { spec, status } = node;
  const { total, used, free, promised, limit } = capacity(disksOf(node));
  const unreached = Object.entries(status?.storageNetwork?.peers ?? {}).filter(([, state]) => state !== "reached");
  return {
    Capacity: `${bytes(total)} (${bytes(used)} used, ${bytes(free)} free)`,
    Promised: [`${bytes(promised)} of ${bytes(limit)}`, ...spaceDetails(disksOf(node))].join(" · "),
    Scheduling: obstacle(status, "Schedulable") || reasonOf(status, "Schedulable"),
    Draining: obstacle(status, "Drainable"),
    Zone: spec.zone || status?.kubernetes?.zone,
    Tags: spec.tags?.join(", "),
    "Agent address": status?.agentAddress,
    "Storage address": status?.storageNetwork?.address,
    "Unreachable nodes": unreached.map(([peer]) => peer).join(", "),
    "Data plane": status?.dataPlane,
    Version: status?.version,
  };
}

/** The replica of a backing image has no volume. */
interface Row {
  replica: Replica;
  volume?: Volume;
  isNodeReady: boolean;
}

function stateOf({ replica, volume, isNodeReady }: Row) {
  if (!isNodeReady) return "unavailable";
  if (volume?.status?.config?.rebuilding?.includes(nameOf(replica))) return "rebuilding";
  return volume ? replicaState(volume, undefined, replica).state : (replica.status?.currentState ?? "pending");
}

const REPLICA_COLUMNS: Column<Row>[] = [
  { title: "Replica", value: ({ replica }) => nameOf(replica) },
  {
    title: "Volume",
    value: ({ replica }) => replica.spec.volumeName,
    cell: ({ volume }) => volume && <PageLink href={`/volumes/${nameOf(volume)}`}>{nameOf(volume)}</PageLink>,
  },
  statusColumn("State", stateOf),
  { title: "Disk", value: ({ replica }) => replica.spec.diskID },
  {
    title: "Size",
    value: ({ replica }) => parseSize(replica.spec.size),
    cell: ({ replica }) => bytes(parseSize(replica.spec.size)),
  },
];

const SERVED_COLUMNS = VOLUME_COLUMNS.filter(({ title }) => title !== "Node");

export function NodeDetail({ name }: { name: string }) {
  const nodes = useObjects("Node");
  const volumes = useObjects("Volume");
  const replicas = useObjects("Replica", { labelSelector: `addax.io/node=${name}` });
  const { report, error } = useReport();
  const node = nodes.items.find((found) => nameOf(found) === name);
  const failure = nodes.error && <Notice text={`Node ${name} cannot be loaded: ${nodes.error}`} />;
  if (!node)
    return (
      <Page title={name}>
        {failure || (nodes.loading ? "Loading…" : `Node ${name} does not exist. It may have been removed.`)}
      </Page>
    );

  const isNodeReady = isTrue(node.status, "Ready");
  const byName = new Map(volumes.items.map((volume) => [nameOf(volume), volume]));
  const rows = replicas.items.map((replica) => ({ replica, volume: byName.get(replica.spec.volumeName), isNodeReady }));
  const served = volumes.items.filter(({ status }) => status?.currentNodeID === name);
  // If no manager is running, the node's state is stale.
  const findings = report?.findings.filter((finding) => nodeOf(finding) === name || finding.cause === "noManager");
  return (
    <Page
      title={name}
      status={
        <span role="status" aria-label="Node status">
          <Status value={isNodeReady ? "ready" : "not ready"} />
        </span>
      }
      controls={nodeActions(node).map((action) => action && <ActionButton key={action.label} action={action} />)}
    >
      {failure}
      <Findings findings={findings} error={error} />
      <Section title="Details">
        <Facts facts={facts(node)} />
      </Section>
      {isNodeReady && <LiveSection node={name} />}
      <Section title="Disks">
        <DiskTable nodes={{ items: [node] }} />
      </Section>
      <Section title="Attached volumes">
        <DataTable
          label="attached volumes"
          listing={{ ...volumes, items: served }}
          columns={SERVED_COLUMNS}
          rowKey={nameOf}
          pageSize={PAGE_SIZE}
          searchable={served.length > PAGE_SIZE}
          empty="No volume is attached to this node."
        />
      </Section>
      <Section title="Replicas">
        <DataTable
          label="replicas"
          listing={{ ...replicas, items: rows }}
          columns={REPLICA_COLUMNS}
          rowKey={({ replica }) => nameOf(replica)}
          pageSize={PAGE_SIZE}
          searchable={rows.length > PAGE_SIZE}
          empty="This node has no replicas."
        />
      </Section>
      <Section title="Events">
        <EventTable pageSize={8} filter={({ regarding }) => regarding?.kind === "Node" && regarding.name === name} />
      </Section>
    </Page>
  );
}
