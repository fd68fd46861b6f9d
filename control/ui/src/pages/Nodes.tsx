// Nodes, their disks, and the orphaned replicas on those disks.
import { diskActions, nodeActions, orphanActions } from "../actions/node";
import { type Listing, useObjects } from "../api/store";
import type { Node, Orphan } from "../api/types";
import { type Column, DataTable, statusColumn } from "../components/DataTable";
import { trashOf } from "../components/Trash";
import { Meter, Note, Page, PageLink, Prose, Section } from "../components/widgets";
import { bytes } from "../model/format";
import {
  type Disk,
  capacity,
  condition,
  disksOf,
  isTrue,
  nameOf,
  obstacle,
  reasonOf,
  replicaCount,
  spaceDetails,
} from "../model/objects";

/** The number of nodes up to which the tables have no search field. */
const UNSEARCHABLE_MAX = 10;

function sharedColumns<T extends Node | Disk>(disks: (row: T) => Disk[]): Column<T>[] {
  const used = (row: T) => {
    const sizes = capacity(disks(row));
    return (
      <>
        <Meter label="Used" part={sizes.used} total={sizes.total} />
        <Note>{bytes(sizes.free)} free</Note>
      </>
    );
  };
  const promised = (row: T) => {
    const sizes = capacity(disks(row));
    return (
      <>
        <Meter label="Promised" part={sizes.promised} total={sizes.limit} />
        <Note>{spaceDetails(disks(row)).join(" · ")}</Note>
      </>
    );
  };
  const isStale = (row: T) => "isNodeDown" in row && row.isNodeDown;
  const stateOf = ({ status }: T) =>
    !isTrue(status, "Ready") ? "not ready" : isTrue(status, "LowSpace") ? "low space" : "ready";
  const shortageOf = ({ status }: T) => (isTrue(status, "LowSpace") && condition(status, "LowSpace")?.message) || "";
  return [
    statusColumn(
      "State",
      (row) => (isStale(row) ? "unavailable" : stateOf(row)),
      (row) => (isStale(row) ? "the node is down" : obstacle(row.status, "Ready") || shortageOf(row)),
    ),
    statusColumn("Scheduling", (row) => (isStale(row) ? "unknown" : reasonOf(row.status, "Schedulable"))),
    { title: "Used", value: (row) => capacity(disks(row)).used, cell: used },
    { title: "Promised", value: (row) => capacity(disks(row)).promised, cell: promised },
    { title: "Replicas", value: (row) => disks(row).reduce((sum, disk) => sum + replicaCount(disk), 0) },
    { title: "Tags", value: ({ spec }) => spec?.tags?.join(", ") },
  ];
}

const NODE_COLUMNS: Column<Node>[] = [
  {
    title: "Node",
    value: nameOf,
    cell: (node) => (
      <>
        <PageLink href={`/nodes/${nameOf(node)}`}>{nameOf(node)}</PageLink>
        <Note>{node.status?.agentAddress}</Note>
      </>
    ),
  },
  ...sharedColumns(disksOf),
  { title: "Zone", value: ({ spec, status }) => spec.zone || status?.kubernetes?.zone },
  { title: "Data plane", value: ({ status }) => status?.dataPlane },
];

const diskName = ({ node, name }: Disk) => `${node}/${name}`;

const DISK_COLUMNS: Column<Disk>[] = [
  {
    title: "Disk",
    value: diskName,
    cell: (disk) => (
      <>
        {diskName(disk)}
        <Note>
          {disk.spec?.type ?? "being removed"} · {disk.status?.location ?? disk.spec?.path}
        </Note>
      </>
    ),
  },
  ...sharedColumns((disk: Disk) => [disk]),
];

const retention = ({ status }: Orphan) => condition(status, "Retained")?.message;

const ORPHAN_COLUMNS: Column<Orphan>[] = [
  { title: "Name", value: nameOf },
  { title: "Disk", value: ({ spec }) => `${spec.nodeID}/${spec.diskID}` },
  { title: "Size", value: ({ status }) => status?.size, cell: ({ status }) => bytes(status?.size) },
  { title: "Reason for keeping it", value: retention, cell: (orphan) => <Prose text={retention(orphan)} /> },
];

export const DiskTable = ({ nodes }: { nodes: Listing<Node> }) => (
  <DataTable
    label="disks"
    listing={{ ...nodes, items: nodes.items.flatMap(disksOf) }}
    columns={DISK_COLUMNS}
    rowKey={diskName}
    actions={diskActions}
    searchable={nodes.items.length > UNSEARCHABLE_MAX}
    empty="There are no disks. Use the action Add disk of a node."
  />
);

export function Nodes() {
  const [nodes, orphans] = [useObjects("Node"), useObjects("Orphan")];
  return (
    <Page title="Nodes and disks">
      <Section title="Nodes">
        <DataTable
          label="nodes"
          listing={nodes}
          columns={NODE_COLUMNS}
          rowKey={nameOf}
          actions={nodeActions}
          searchable={nodes.items.length > UNSEARCHABLE_MAX}
          pageSize={10}
          empty="There are no nodes. A node appears when its manager starts."
        />
      </Section>
      <Section title="Disks">
        <DiskTable nodes={nodes} />
      </Section>
      <Section title="Orphans">
        <DataTable
          label="orphans"
          listing={{ ...orphans, items: orphans.items.filter((orphan) => !trashOf(orphan)) }}
          columns={ORPHAN_COLUMNS}
          rowKey={nameOf}
          actions={orphanActions}
          pageSize={10}
          empty="No disk holds replica data without a Replica object, apart from the trash."
        />
      </Section>
    </Page>
  );
}
